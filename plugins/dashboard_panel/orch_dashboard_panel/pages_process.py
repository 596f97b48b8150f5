"""Starting and stopping the child process that runs the Panel server.

This module imports only the standard library, so that the child can start while the dashboard is still importing.
"""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

LOG: Final = "runs.log"
PATH_HEADER: Final = "Orch-Path"  # has the path that the viewer has requested, which decides the first page
DATA_SOCKET: Final = "data"  # the parent's, beside the socket of the child
POLL_S = 0.02
# Like `-m`, but without garbage collection, which would take a third of the imports' time. The server turns it on.
MAIN: Final = "import gc, runpy; gc.disable(); runpy.run_module('orch_dashboard_panel.pages', run_name='__main__')"


class PagesProcess:
    """A child process that runs the Panel server, which renders the web pages for the job in `folder`.

    With `reads_ahead`, the server loads the data of all the user's jobs at startup, to speed up the first page visit.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(self, folder: Path, *, reads_ahead: bool = False) -> None:
        with (folder / LOG).open("ab") as log:
            self.socket = Path(tempfile.mkdtemp(prefix="orch-pages-")) / "socket"
            words = [sys.executable, "-P", "-c", MAIN, str(folder.absolute()), str(self.socket)]
            self._child = subprocess.Popen(
                words + ["--read-ahead"] * reads_ahead,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,  # at normal priority, because most of its work is for somebody who waits
            )

    async def ready(self) -> None:
        """Wait until the socket accepts connections. Raises OSError if the process exits first."""
        while not self.socket.exists():
            if self.has_exited():
                raise OSError("its server has not started")
            await asyncio.sleep(POLL_S)

    def has_exited(self) -> bool:
        return self._child.poll() is not None

    def close(self) -> None:
        with self._child:
            self._child.kill()
        shutil.rmtree(self.socket.parent, ignore_errors=True)
