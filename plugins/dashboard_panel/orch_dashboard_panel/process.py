"""Starting and stopping the dashboard as a child process, and reading its addresses from a pipe.

The parent holds the write end of the child's stdin, so the child sees end-of-file even if the parent is killed. The
child then saves its telemetry and exits. If a browser tab is still open, the child keeps running instead, and reports
on its stdout that the parent need not wait (see `lingering.py`).
"""

import json
import os
import select
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from orch_core.contracts.errors import PluginError
from orch_core.contracts.exporter import Dashboard
from orch_core.contracts.ids import JobName
from orch_dashboard_panel import rule_file_copy

PORT = 8080
START_S = 60.0  # enough for imports and for fetching the job's status on a busy machine
END_S = 30.0  # enough to save the history on a busy machine
LINGERS = b"lingers\n"


class DashboardProcess(Dashboard):
    """A handle on the child process that serves one job's dashboard (`python -m orch_dashboard_panel`)."""

    def __init__(self, job: JobName, folder: Path, port: int, host: str = "127.0.0.1", url: str = "") -> None:
        """Prepare a dashboard that will listen on `host` and `port`. `url` is its public URL behind a proxy, if any."""
        self._job = job
        self._folder = folder
        self._options = ["--port", str(port), "--host", host, "--url", url]
        self._child: subprocess.Popen[bytes] | None = None
        self.addresses: dict[str, Any] = {}  # server.Addresses

    def start(self) -> str:
        """Start the process and return the URL to open.

        Raises PluginError if it reports an error or does not respond.
        """
        read_end, write_end = os.pipe()
        try:
            self._child = subprocess.Popen(
                self._command(write_end),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=(write_end,),
                start_new_session=True,  # Ctrl-C is for the job, which ends the dashboard last
            )
        finally:
            os.close(write_end)
        with os.fdopen(read_end, "rb") as announced:
            ready, _, _ = select.select([announced], [], [], START_S)
            line = announced.readline() if ready else b""
        announcement = (
            json.loads(line) if line else {"error": f"it does not answer: see {self._folder / 'dashboard.log'}"}
        )
        if "error" in announcement:
            self.close()
            raise PluginError(f"the dashboard of job {self._job} has not started: {announcement['error']}")
        self.addresses = announcement
        self.note = str(announcement.get("note", ""))
        is_private = os.isatty(1) and os.isatty(2)  # a pipe may lead to a log, as with tee, srun or Docker
        if "--all-jobs" in self._options:
            hint = f'run this command in a terminal, or see "all_jobs" in {self._folder / "dashboard.json"}'
            self.note = f"{self.note}\nall your jobs: {announcement['all_jobs'] if is_private else hint}".lstrip()
        return str(announcement["visit" if is_private else "logged"] or announcement["page"])

    def receiver(self) -> str:
        return str(self.addresses.get("otlp_grpc", ""))

    def receiver_headers(self) -> str:
        return str(self.addresses.get("otlp_headers", ""))

    def receiver_for_hosts(self) -> str:
        return str(self.addresses.get("otlp_hosts", ""))

    def receiver_to_attach(self) -> str:
        is_own = self._child is not None and self._child.pid == self.addresses.get("pid")  # or it was already running
        return self.receiver_for_hosts().removeprefix("https://") if is_own else ""

    def receive_at(self, host: str) -> None:
        self._options += ["--receive-at", host]

    def show_all_jobs(self) -> None:
        self._options.append("--all-jobs")

    def alert_settings(self) -> str:
        return rule_file_copy.read(self._folder)

    def stand_in(self, alert_settings: str) -> None:
        try:
            rule_file_copy.write(self._folder, alert_settings)
        except OSError as error:
            raise PluginError(f"the alert rules cannot be written to {self._folder}: {error}") from error
        self._options += ["--stand-in", "--rules", str(self._folder / rule_file_copy.FILE)]

    def has_exited(self) -> bool:
        return self._child is not None and self._child.poll() is not None

    def wait(self) -> None:
        if self._child is not None:
            self._child.wait()

    def close(self) -> None:
        child, self._child = self._child, None
        if child is None:
            return
        assert child.stdin is not None and child.stdout is not None
        child.stdin.close()
        with child.stdout:
            if not select.select([child.stdout], [], [], END_S)[0]:
                child.kill()
            elif os.read(child.stdout.fileno(), len(LINGERS)) == LINGERS:
                threading.Thread(target=child.wait, name="dashboard-reaper", daemon=True).start()
                return
        child.wait()

    def _command(self, announce: int) -> list[str]:
        package = [sys.executable, "-P", "-m", "orch_dashboard_panel", "--job-folder", str(self._folder)]
        return [*package, *self._options, "--announce-fd", str(announce), "--until-stdin-closes"]
