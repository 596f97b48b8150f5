"""A wrapper program that sets up the sandbox's file system isolation, then executes a command with the probe loaded.

Usage: ``python -m orch_check.sandbox MODE FOLDER NETWORK [COMMAND...]``. It exits with UNAVAILABLE if the system does
not allow the isolation that MODE names. Without a command, it only tests whether that isolation can be set up.
"""

import os
import signal
import sys
from pathlib import Path

from orch_check.sandbox import OVERLAY, READ_ONLY, READY, SHARED, UNAVAILABLE, directory_copy, landlock, libc, overlay
from orch_check.trace_files import FIRST_PID

PR_SET_PDEATHSIG = 1


def main(mode: str, folder: str, network: str, *command: str) -> None:
    try:
        if mode == OVERLAY:
            overlay.enter(Path(folder), command, network=network == "on")
        else:
            directory_copy.enter(Path(folder))
        if mode == READ_ONLY:
            landlock.confine([folder, "/dev", "/proc"], network=network == "on")
    except OSError as error:
        print(f"isolation {mode}: {error}", file=sys.stderr)
        sys.exit(UNAVAILABLE)
    if command:
        libc.call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        os.environ[FIRST_PID] = str(os.getpid())
        os.environ["PYTHONPATH"] = os.pathsep.join(
            filter(None, [str(Path(__file__).parents[1] / "probe" / "site"), os.environ.get("PYTHONPATH")])
        )
        Path(folder, SHARED, READY).touch()
        os.execv(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
