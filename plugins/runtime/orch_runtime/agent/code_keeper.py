"""The part of an agent that downloads the job's snapshot of the user's code.

Workers run the snapshot, so that later edits do not affect the job. The agent reports such edits to the user.
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import CoordinatorAddress, JobFile
from orch_runtime.local import code_versions
from orch_runtime.local.code_archive import CodeArchive
from orch_runtime.mode_traits import traits_of
from orch_runtime.rpc.folder_transfer import fetch_code

RETRY_S = 2.0
CLOSE_S = 0.5  # the disk may hang
LOOK_S = 2.0  # the least time between two checks for edited files
IDLE_RATIO = 100  # the pause after a check, as a multiple of its duration: a network file system may be slow

ReportEvent = Callable[[Event], None]

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class CodeKeeper:
    """The component of an agent that provides new workers with the job's current code and script arguments.

    Use it only on the agent's event loop. The snapshot of the user's code that `job` names must already be in `folder`.

    Args:
        folder: The job's folder on this host.
        job: The job's description.
        changed: Called when a new snapshot of the code has been downloaded.
        report: Prints and records an event.
        in_background: Runs a function on a background thread, where it may block on the disk.
        watches: Whether to tell the user about source files that were edited after the snapshot. It is false for agents
            that orch has launched on other hosts, which would only repeat the message.
    """

    folder: Path
    job: JobFile
    changed: Callable[[], None]
    report: ReportEvent
    in_background: Callable[..., None]
    _: KW_ONLY
    watches: bool

    def __post_init__(self) -> None:
        self.spec = self.job.spec  # with the code and arguments for new workers
        self._directory = self.job.directory or os.curdir
        self._followed: ClusterState | None = None
        self._recorded: code_versions.Program | None = None
        self._present = set() if self.job.spec.code is None else {self.job.spec.code.digest}
        self._fetcher: asyncio.Task[None] | None = None
        self._watcher: threading.Thread | None = None
        self._watched = ""
        self._stop_watching = threading.Event()

    @property
    def is_ready(self) -> bool:
        """Whether this host has the code version that new workers must run."""
        return self.spec.code is None or self.spec.code.digest in self._present

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that make a new process run the job's current code version."""
        return code_versions.variables(self.folder, self.spec.code, self.spec)

    def follow(self, cluster_state: ClusterState) -> None:
        """Switch to the version of the user's code and the script arguments that `cluster_state` prescribes.

        They apply to workers that start from now on. If this host lacks that version, start downloading it.
        """
        spec = self.spec
        new_spec = cluster_state.job
        if spec.code is None or new_spec.code is None or cluster_state is self._followed:
            return
        self._followed = cluster_state
        if not traits_of(spec.mode).command_per_host:
            spec = self.spec = replace(spec, code=new_spec.code, args=new_spec.args)
        assert spec.code is not None
        program = code_versions.Program(cluster_state.started_at, spec.code, spec, self._directory)
        if program != self._recorded and not cluster_state.is_trying_update:
            self._recorded = program
            self.in_background(code_versions.record, self.folder, program)
        if cluster_state.coordinators:
            addresses = tuple(CoordinatorAddress(replica.id, replica.address) for replica in cluster_state.coordinators)
            self.job = replace(self.job, coordinators=addresses)
        if self.is_ready:
            self._watch()
        elif self._fetcher is None or self._fetcher.done():
            self._fetcher = asyncio.create_task(self._fetch(), name="fetch-code")

    async def close(self) -> None:
        self._stop_watching.set()
        if self._fetcher is not None:
            self._fetcher.cancel()
            await asyncio.wait([self._fetcher])
        if self._watcher is not None:
            self._watcher.join(CLOSE_S)

    async def _fetch(self) -> None:
        is_reported = False
        while (code := self.spec.code) is not None and not self.is_ready:
            try:
                await fetch_code(self.job, self.folder, code.digest)
                self._present.add(code.digest)
            except ConfigurationError as error:
                if not is_reported:
                    self.report(
                        Event(time.time(), EventKind.CODE_MISSING, f"{error}; no worker starts here until it arrives")
                    )
                is_reported = True
                await asyncio.sleep(RETRY_S)
        self._watch()
        self.changed()

    # ---------------------------------------------------------------- edited files

    def _watch(self) -> None:
        """Start a thread that reports when the user edits the project's files. Each code version gets one thread."""
        code = self.spec.code
        if not self.watches or code is None or code.digest == self._watched:
            return
        self._stop_watching.set()
        self._stop_watching = threading.Event()
        self._watched = code.digest
        arguments = code.digest, self._stop_watching, asyncio.get_running_loop()
        self._watcher = threading.Thread(target=self._await_edit, args=arguments, name="agent-code", daemon=True)
        self._watcher.start()

    def _await_edit(self, digest: str, stop: threading.Event, loop: asyncio.AbstractEventLoop) -> None:
        try:
            archive = CodeArchive.read(code_versions.archive_path(self.folder, digest))
            files = EditedFiles(code_versions.project_folder(self.spec, self._directory), archive)
        except (ConfigurationError, OSError) as error:
            logger.warning("event=code-not-watched why=%r", str(error))
            return
        while True:
            began = time.monotonic()
            if edited := files.look():
                break
            if stop.wait(max(LOOK_S, IDLE_RATIO * (time.monotonic() - began))):
                return
        how = "start it again" if traits_of(self.spec.mode).script_saves else "run `orch update`"
        text = (
            f"{code_versions.listed(edited)} changed on the disk; the job keeps its own version of the code "
            f"({digest[:12]}), also for new workers: to use the present one, {how}. Data and installed libraries "
            "are not pinned"
        )

        def report_edit() -> None:
            if not stop.is_set():
                self.report(Event(time.time(), EventKind.CODE_CHANGED, text))

        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(report_edit)


class EditedFiles:
    """A detector of files in `folder` that differ from the job's snapshot of the user's code, `archive`.

    A file is read again only if its `stat` changes.
    """

    def __init__(self, folder: Path, archive: CodeArchive) -> None:
        self._folder = folder
        self._files = archive.files
        self._equal: dict[str, tuple[int, int, int]] = {}

    def look(self) -> list[str]:
        """Return the names of the user's files that no longer match the job's snapshot of the code.

        A missing file is included only if an earlier call has found it unchanged.
        """
        return [name for name in self._files if self._differs(name)]

    def _differs(self, name: str) -> bool:
        path = self._folder / name
        try:
            status = path.stat()
            fingerprint = status.st_ino, status.st_size, status.st_ctime_ns
            if self._equal.get(name) != fingerprint and path.read_bytes() != self._files[name]:
                return True
        except OSError as error:
            return isinstance(error, FileNotFoundError) and name in self._equal
        self._equal[name] = fingerprint
        return False
