"""The sending of a remote host's checkpoints and saved files to the submitting host, with retries."""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from tenacity import RetryCallState, Retrying, retry_if_exception_type, stop_before_delay, wait_fixed

from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.job import JobFile
from orch_runtime.checkpoints import local_copies, manifests, runs
from orch_runtime.checkpoints.combined_store import CombinedStore
from orch_runtime.cluster.output.status_lines import Holding
from orch_runtime.cluster.results.script_files import ScriptFiles
from orch_runtime.local import saved_files
from orch_runtime.local.priority import reset_priority
from orch_runtime.local.saved_files import SavedFile
from orch_runtime.local.temporary_places import hosts_vanish, lasts_on_hosts, may_vanish
from orch_runtime.protocol.checkpoint.names import run_id
from orch_runtime.rpc.remote_store import Connection, ReadOnlyStore, serve
from orch_runtime.rpc.submit_host_store import FILE, VARIABLE, Delivery

KEPT_S = 24 * 3600.0  # how long a host that has the only copy of a result waits for the submitting host
AGAIN_S = 2.0
PLACES_SHOWN = 4
FILES_REPORTED = 8
REPORT_S = 5.0  # between two looks at the files that a sudden loss of this host would destroy

logger = logging.getLogger(__name__)


class ResultSender:
    """The component that copies a remote host's checkpoints and saved files to the host that submitted the job.

    Without the copy, they would be lost when the job releases the remote host. `host` is that host's name, and `path`
    is the job folder of its agent. The callback `announce` prints a message to the agent's output.
    """

    def __init__(self, job: JobFile, path: Path, host: str, announce: Callable[[str], None]) -> None:
        self._job = job
        self._path = path
        self._host = host
        self._announce = announce
        self.address = os.environ.get(VARIABLE, "")  # changes if the submitting host moves
        self._own = ScriptFiles(job, path)
        self._skipped: set[str] = set()  # files that another program keeps changing
        self._thread: threading.Thread | None = None
        self._is_sending = threading.Event()
        self._reporter = threading.Thread(target=self._report_files, name="orch-files-at-risk", daemon=True)

    def watch(self) -> None:
        """Keep the submitting host informed about the script's files, so that it notices if they vanish unsent."""
        if self.address and hosts_vanish(self._job.spec):
            self._reporter.start()

    def _report_files(self) -> None:
        reported = Holding(False)
        while not self._is_sending.wait(REPORT_S):
            files = self._own.recorded()
            if (holding := _holding(files, (), ran_end=False)) != reported:
                self._announce((reported := holding).message())

    def start(self, *, ran_end: bool = False) -> None:
        """Start sending this host's checkpoints and saved files in a background thread.

        Call this only after the host's last worker has exited. Further calls do nothing. `ran_end` is true if the
        worker in slot `w0` ran on this host and completed the script.
        """
        if self.address and self._thread is None:
            self._thread = threading.Thread(target=self._run, args=(ran_end,), name="orch-results", daemon=True)
            self._thread.start()

    def finish(self) -> None:
        """Send this host's checkpoints and saved files, and wait until they have arrived or the retries time out."""
        self.start()
        if self._thread is not None:
            self._thread.join()

    def _run(self, ran_end: bool) -> None:
        reset_priority()
        self._is_sending.set()
        if self._reporter.is_alive():
            self._reporter.join()
        try:
            self._deliver(ran_end)
        except Exception as error:  # the submitting host reports what it lacks
            logger.exception("event=results-not-sent")
            self._announce(f"the results on {self._host} have not reached the submitting host: {error}")

    def _deliver(self, ran_end: bool) -> None:
        spec = self._job.spec
        files = self._files()
        stores = {place: plugins.installed().make_checkpoint_store(place) for place in self._places()}
        held = {place: _results_in(store, run_id(self._job.started_at)) for place, store in stores.items()}
        names = sorted(
            {name for checkpoints in held.values() for name in checkpoints}, key=manifests.age_of, reverse=True
        )
        folders = [place for place, checkpoints in held.items() if checkpoints and may_vanish(self._job, Path(place))]
        holding = _holding([file for file in files if self._own.may_vanish(file.path)], folders, ran_end=ran_end)
        if at_risk := bool(holding.places):
            self._announce(holding.message())
        if names or files:
            send = Retrying(
                retry=retry_if_exception_type(OSError),
                wait=wait_fixed(AGAIN_S),
                stop=stop_before_delay(KEPT_S if at_risk else 0.0),
                before_sleep=self._report_wait,
                retry_error_callback=None if at_risk else lambda _: None,  # nothing is lost if it stays here
                reraise=True,
            )
            send(self._send, [*stores.values()], names)
        if hosts_vanish(spec):
            self._announce(Holding(True).message())

    def _files(self) -> list[SavedFile]:
        """Return the script's files that would be lost with this host, and saved files in the job's folder."""
        saved = self._saved()
        own = (file for file in self._own.found() if file.path not in saved and file.path not in self._skipped)
        return [*saved.values(), *own]

    def _saved(self) -> dict[str, SavedFile]:
        return {
            os.path.realpath(file.path): file
            for file in saved_files.found(self._path, Path.cwd())
            if not lasts_on_hosts(self._job.spec, file.path) or Path(file.path).is_relative_to(self._path)
        }

    def _places(self) -> Iterator[str]:
        """Yield this host's folders whose checkpoints must be copied to the host that submitted the job."""
        spec = self._job.spec
        home = self._path.parent
        if local_copies.existing(spec, home) is not None:
            yield str(local_copies.folder_of(spec, home))
        if spec.checkpoint and not scheme_of(url := spec.checkpoint_url(str(home))) and not lasts_on_hosts(spec, url):
            yield url

    def _send(self, stores: Sequence[CheckpointStore], names: Sequence[str]) -> None:
        offered = _Files(files := self._files())  # a worker of another host may have replaced one in a shared folder
        try:
            with closing(Connection.dial(self.address, self._job.token)) as connection:
                connection.send(codec.encode(Delivery(self._host, tuple(names), tuple(files))))
                if error := serve(CombinedStore([offered, *stores], offered), connection):
                    raise OSError(error)
        finally:
            for path in offered.changed:
                if not self._own.is_recorded(path) and os.path.realpath(path) not in self._saved():
                    self._skipped.add(path)
                    self._announce(f"{self._host} does not send {path}, because another program is still writing it")

    def _report_wait(self, state: RetryCallState) -> None:
        if state.attempt_number == 1 and state.outcome is not None:
            self._announce(
                f"{self._host} cannot send its results to the submitting host ({state.outcome.exception()}), and keeps "
                f"trying for {KEPT_S / 3600:.0f} hours"
            )


class _Files(ReadOnlyStore):
    """A read-only store through which another host downloads the script's files.

    The key of a file is `saved-file-N`, where N is the file's index in the list `files`.
    """

    def __init__(self, files: Sequence[SavedFile]) -> None:
        self._files = {f"{FILE}{index}": file for index, file in enumerate(files)}
        self.changed: set[str] = set()

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        offered = self._files[key]
        with open(offered.path, "rb") as file:
            file.seek(start)
            data = file.read(-1 if stop is None else stop - start)
            status = os.fstat(file.fileno())
        if (status.st_size, status.st_mtime_ns) != (offered.size, offered.modified_ns):
            self.changed.add(offered.path)
            raise OSError(f"{offered.path} has changed since it was offered")
        return data

    def list(self, prefix: str) -> Iterator[str]:
        return iter(())


def _holding(files: Sequence[SavedFile], folders: Sequence[str], *, ran_end: bool) -> Holding:
    """Return the report on the `files`, and the `folders` of checkpoints, that only this host has."""
    places = (*folders, *(file.path for file in files))[:PLACES_SHOWN]
    logs_first = sorted((file for file in files if not file.is_copy), key=lambda file: not file.is_log)
    return Holding(False, places, tuple(file.relative or file.path for file in logs_first[:FILES_REPORTED]), ran_end)


def _results_in(store: CheckpointStore, run: str) -> set[str]:
    """Return the names of the checkpoints in `store` that are worth copying to the host that submitted the job.

    These are the last checkpoint, the one with the best metric, and the one from which the job would resume. `run` is
    the ID of the current start of the job.
    """
    stored_run = next((candidate for candidate in runs.read(store).all if candidate.id == run and candidate.own), None)
    return (
        set()
        if stored_run is None
        else {stored_run.own[-1].name, *stored_run.names[-1:], *filter(None, [stored_run.best])}
    )
