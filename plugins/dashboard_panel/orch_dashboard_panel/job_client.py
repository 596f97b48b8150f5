"""The dashboard's client for a job: reads the job folder and follows `orch status --json --watch`.

The dashboard is not part of the job. It gets the status and sends commands through the `orch` command line.
"""

import asyncio
import contextlib
import hashlib
import json
import logging
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from orch_core.contracts.address import split
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import SUBMITTER
from orch_core.network.hosts import own_address
from orch_dashboard_panel.status_types import JobStatusJson
from orch_dashboard_panel.tasks import end_process

DESCRIPTION = "job.json"
SUMMARY = "summary.json"
FINAL: Final = frozenset({"finished", "stopped", "failed", "interrupted"})
UNKNOWN = "unknown"  # no status has been received yet
RETRY_S = 5.0  # delay before restarting a watch that has exited
RESULT_PAUSES_S = (0, 1, 2, 4, 8, 16, 32)  # the coordinators report the job's end before its agent writes the summary
COMMAND_TIMEOUT_S = 20.0
LAST_STATUS_S = 10.0
LINE_LIMIT = 4 * 1024 * 1024  # bytes of one status
_ORCH: Final = (sys.executable, "-P", "-m", "orch_core.cli.main")

logger = logging.getLogger(__name__)


class JobError(Exception):
    """A folder does not contain a job, or an `orch` command on the job failed."""


class Job:
    """A handle on one job: its description from `job.json`, its latest status, and commands to it."""

    def __init__(self, folder: Path, host: str = "", *, stands_in: bool = False) -> None:
        """Read `job.json` in `folder`. Raises JobError if it is missing or invalid.

        `host` is the address at which the job's other hosts reach this host, if known. `stands_in` is true if this
        dashboard runs on a worker's host, to replace the dashboard of the host that submitted the job.
        """
        self.folder = folder.absolute()
        self.stands_in = stands_in
        try:
            described = json.loads((self.folder / DESCRIPTION).read_bytes())
            self.name = str(described["job"])
            self.token = str(described["token"])
            self.spec: dict[str, Any] = dict(described.get("spec") or {})
            self.coordinators_move = bool((self.spec.get("cluster") or {}).get("coordinators"))
            # this host's address for remote agents; "" if the job has none
            self.host = host or (_host(described, moves=self.coordinators_move) if described.get("on") else "")
            self.started_s = float(described.get("started_at") or 0.0)
        except (OSError, ValueError, LookupError, TypeError, ConfigurationError) as error:
            raise JobError(f"{folder} is no job's folder: {error}") from error
        self.status: JobStatusJson = {"job": self.name, "status": UNKNOWN}
        self.status_at_s = 0.0  # when `status` was received
        self._had_summary = (self.folder / SUMMARY).exists()
        self._was_running = False

    @property
    def is_over(self) -> bool:
        """Whether the job has ended.

        On a worker's host, `orch status` cannot distinguish an ended job from a running job that has no leading
        coordinator. A replacement dashboard on such a host must keep sending alerts in the second case. It therefore
        accepts the end only if a coordinator or a recorded failure confirms it.
        """
        return self.status.get("status") in FINAL and (not self.stands_in or self._is_confirmed)

    @property
    def has_result(self) -> bool:
        """Whether the job has ended and `status` contains its final result."""
        return self.is_over and bool(self.status.get("end"))

    @property
    def failure(self) -> str:
        """The reason why the job has failed, or "" if it has not."""
        status = self.status
        if status.get("status") != "failed" or not self.is_over or (status.get("summary") or {}).get("left"):
            return ""
        failure = status.get("failure")
        return str((failure and failure.get("message")) or status.get("message") or "see orch status")

    @property
    def has_ended_since_start(self) -> bool:
        """Whether the finished job ended after this dashboard started."""
        return (self._was_running or self._is_confirmed) and not self._had_summary

    @property
    def _is_confirmed(self) -> bool:
        """Whether the job's status is reliable, because a coordinator sent it or it includes a recorded job failure.

        For a dashboard on a worker's host, a failure of that host's agent process confirms nothing, because the job may
        still be running on other hosts.
        """
        failure = self.status.get("failure")
        return bool(self.status.get("by") or (failure and not (self.stands_in and failure.get("worker") == "agent")))

    @property
    def needs_stand_in(self) -> bool:
        """Whether another dashboard must replace the dashboard of the host that submitted the job.

        The value is true until an up-to-date status reports that the original dashboard is in use.
        """
        return bool(self.status.get("stale")) or self.status.get("dashboard") != SUBMITTER

    @property
    def is_running(self) -> bool:
        """Whether a status has been received and shows that the job has not ended."""
        return not self.is_over and self.status.get("status") != UNKNOWN

    @property
    def ended_s(self) -> float | None:
        """The Unix time at which the job ended, or None if it has not ended or the time is unknown."""
        if not self.is_over:
            return None
        wall_s = (self.status.get("summary") or {}).get("wall_s")
        return (self.status.get("end") or {}).get("at") if wall_s is None else self.started_s + float(wall_s)

    @property
    def resumed_s(self) -> float:
        """The Unix time at which the job was last resumed, or 0 if it never was.

        A resumed job reuses worker ids, so telemetry from before this time describes different processes.
        """
        return self.started_s if self.earlier_runs else 0.0

    @property
    def earlier_runs(self) -> list[Path]:
        """The folders of the earlier runs that this job resumed, newest first."""
        return [Path(run) for run in self.status.get("continues", ())]

    def has_new_run(self) -> bool:
        """Return whether the run that this handle follows has ended, and the job has been started again since."""
        if not self.is_over:
            return False
        try:
            current = json.loads((self.folder / DESCRIPTION).read_bytes())
            started_s = float(current.get("started_at") or 0.0)
            is_later = started_s > max(self.started_s, self.ended_s or started_s)
            return is_later or str(current["token"]) != self.token
        except OSError, ValueError, LookupError, TypeError, AttributeError:  # a resume may be replacing the file
            return False

    async def fetch_status(self) -> None:
        """Update `status` by running `orch status` once. If that fails, `status` is left unchanged.

        There is no timeout, because the dashboard needs the status to know when a finished job ended. Without the end
        time, charts would show the most recent minutes, in which that job has no data.
        """
        await self._read("status", "--json")

    async def refresh_final_status(self, *, may_run_status: bool) -> None:
        """Update `status` at the dashboard's shutdown, in case the job has ended since the last periodic update.

        The final status is read from the job's `summary.json`. That file is missing if the job's agent process was
        killed; `may_run_status` allows falling back on `orch status` in that case.
        """
        if self.is_over:
            return
        try:
            summary = json.loads((self.folder / SUMMARY).read_bytes())
            self.status = {
                **self.status,
                "status": summary["status"],
                "failure": summary.get("failure"),
                "summary": summary,
                "by": None,
            }
        except OSError, ValueError, LookupError, TypeError:
            if may_run_status and self._was_running and not self.stands_in:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.fetch_status(), LAST_STATUS_S)

    async def watch(self) -> None:
        """Keep `status` up to date until it has the job's result, or the task is cancelled."""
        while not self.is_over:
            await self._read("status", "--json", "--watch")
            if not self.is_over:
                await asyncio.sleep(RETRY_S)
        for pause_s in RESULT_PAUSES_S:
            if not (self.has_result or self.stands_in):
                await asyncio.sleep(pause_s)
                await self.fetch_status()

    async def run_command(self, *words: str, timeout_s: float = COMMAND_TIMEOUT_S, may_be_partial: bool = False) -> str:
        """Run an `orch` subcommand such as `drain w1` on this job and return its output.

        Raises JobError if the command fails or times out. With `may_be_partial`, any output counts as success.
        """
        process = await self._start((*words, "--job", self.name))
        try:
            async with asyncio.timeout(timeout_s):
                output, stderr_text = await process.communicate()
        except TimeoutError as error:
            raise JobError(f"orch {words[0]} has not ended within {timeout_s:.0f} s") from error
        finally:
            await end_process(process)
        if process.returncode and not (may_be_partial and output):
            raise JobError(stderr_text.decode(errors="replace").strip().removeprefix("orch: "))
        return output.decode(errors="replace").strip()

    async def _read(self, *words: str) -> None:
        """Run an `orch status` command and update `status` from each line of its output.

        Errors are logged, not raised.
        """
        try:
            process = await self._start((*words, "--job", self.name))
            assert process.stdout is not None and process.stderr is not None
            stderr_text = asyncio.create_task(_last_line(process.stderr))
            try:
                while line := await process.stdout.readline():
                    self.status = json.loads(line)
                    self.status_at_s = time.time()
                    self._was_running |= self.is_running
                if code := await process.wait():
                    logger.warning("event=no-status job=%s code=%d said=%r", self.name, code, await stderr_text)
            finally:
                stderr_text.cancel()
                await end_process(process)
        except (OSError, ValueError) as error:
            logger.warning("event=no-status job=%s error=%r", self.name, error)

    async def _start(self, words: Sequence[str]) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            *_ORCH,
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, "ORCH_HOME": str(self.folder.parent)},
            limit=LINE_LIMIT,
        )


def name_digest(name: str) -> str:
    """Return a hash of a job's name, for the response of `/healthz`, which needs no login.

    With the hash, a browser tab can check that the server still shows the same job, without the name being published.
    """
    return hashlib.sha256(os.fsencode(name)).hexdigest()[:16]


def _host(described: Mapping[str, Any], *, moves: bool) -> str:
    """Return the address at which the job's other hosts reach this host, from which the job was submitted.

    `described` is the content of `job.json`. `moves` is whether the job's coordinators can move between hosts. If they
    cannot, they run on this host, so the first coordinator's address is returned. Otherwise the result is the local
    address that has a route to that coordinator, or "" if there is none.
    """
    host, port = split(str(described["coordinators"][0]["address"]))
    try:
        return own_address(host, port) if moves else host
    except OSError, ConfigurationError:
        return ""


async def _last_line(output: asyncio.StreamReader) -> str:
    last = b""
    while line := await output.readline():
        last = line.strip() or last
    return last.decode(errors="replace")
