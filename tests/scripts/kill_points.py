"""Points at which a test script kills its worker once, if KILLS lists them as in `w0@save-4`."""

import os
import signal
from pathlib import Path


def reach(point):
    name = f"{os.environ.get('ORCH_WORKER', '').partition('.')[0]}@{point}"
    if name in os.environ.get("KILLS", "").split() and not Path(f"killed-{name}").exists():
        Path(f"killed-{name}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
