"""Observation and protection of the files that a worker's script writes before, during and after training."""

import os
import shutil
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NoReturn

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import MAIN, slot_and_incarnation
from orch_runtime.checkpoints.runs import STORED
from orch_runtime.local import log_lines
from orch_runtime.local.kept_files import KeptFiles, link_folder, outputs_folder, shown
from orch_runtime.local.output_record import CLOCK_LAG_S, OutputRecord, Use, is_within
from orch_runtime.local.subprocess_backups import SubprocessBackups
from orch_runtime.local.temporary_places import is_package_cache
from orch_runtime.local.unfinished_save import UnfinishedSave
from orch_runtime.worker.outputs import contested_paths, differences, old_stops
from orch_runtime.worker.outputs.differences import listed
from orch_runtime.worker.outputs.doubled_rows import FRAMEWORK_REMEDY, OWN_REMEDY, DoubledRows
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, before_child_processes, listening, unobserved
from orch_runtime.worker.outputs.file_keeper import FileKeeper
from orch_runtime.worker.outputs.interrupted_block import END, FailAtEnd, InterruptedBlock
from orch_runtime.worker.outputs.log_marks import LogMarks
from orch_runtime.worker.outputs.loop_points import Place, Point
from orch_runtime.worker.outputs.main_progress import MainProgress, Reached
from orch_runtime.worker.outputs.once_writes import OnceWrites
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of
from orch_runtime.worker.outputs.pass_writes import PassWrites
from orch_runtime.worker.outputs.repeated_setup import RepeatedSetup
from orch_runtime.worker.outputs.setup_appends import SetupAppends
from orch_runtime.worker.outputs.setup_attempts import SetupAttempts
from orch_runtime.worker.outputs.setup_links import SetupLinks
from orch_runtime.worker.outputs.setup_subprocesses import SetupSubprocesses
from orch_runtime.worker.outputs.shared_logs import SharedLogs
from orch_runtime.worker.outputs.training_writes import ScriptPosition, TrainingWrites
from orch_runtime.worker.outputs.updated_files import UpdatedFiles, is_by_script, is_loading_samples
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.process.settings import WorkerSettings

OPENS = (Operation.TRUNCATE, Operation.APPEND, Operation.WRITE)
CHECKED_STEPS = (100, 10_000)  # at which the main worker looks for other writers, so that the user learns of them early


class IncompleteEnd(OrchError):
    """The error raised when the script's code after training was interrupted and cannot safely be run again.

    For example, the worker in slot `w0` may have died after that code had moved one of its own input files.
    """


class ScriptOutputs:
    """An observer that protects the script's output files when its code runs again after a failure or a resume.

    It is active only inside ``with outputs.watched():``. Elsewhere its methods do nothing.

    Args:
        warn: A function that gives a notice about a file, such as one of which two versions are kept.
        fail_at_end: A function that reports a wrong file, because of which the job must not succeed.
        restart: A function that ends this process, so that the agent starts a replacement.

    Attributes:
        attempts: Decides which of the job's files the set-up sees, and whether it runs once more.
        main_progress: The main worker's record of its way through the loop. It is None in all other processes.
        before_final_write: Is called before the script opens a file for writing after its training loop.
        is_same_on_all: Returns whether all workers run the script's present line with the same values.
        is_fast_forwarding: Returns whether the script is still on its way to the point at which the job continues.
    """

    def __init__(
        self,
        setting: WorkerSettings,
        position: ScriptPosition,
        warn: Callable[[str], None],
        fail_at_end: FailAtEnd,
        restart: Callable[[str], NoReturn],
    ) -> None:
        self._setting = setting
        self._position = position
        self._report = warn
        self._fail_at_end = fail_at_end
        self.attempts = SetupAttempts(setting, position, self._is_own, self.warn, self.stop, restart)
        self.main_progress: MainProgress | None = None
        self.before_final_write: Callable[[], None] = lambda: None
        self.is_fast_forwarding = position.is_fast_forwarding
        self.is_same_on_all: Callable[[], bool] = lambda: position.shard() is None and not self._record.is_adapted
        self._old_rows: dict[str, int] = {}  # the sizes of the logs that have kept rows of steps that run again
        self._old_rows_until = 0  # the last of those steps
        self._own_in_cache: set[str] = set()  # the files in Ray's package cache that the script itself has written
        self._is_watching = False
        self._last_event: FileEvent | None = None  # of the script's thread, since the last point of the loop
        self._once: OnceWrites | None = None  # within `attempt`
        self._is_in_setup = True
        self._block: InterruptedBlock | None = None  # on the main worker
        self._shared_logs: SharedLogs | None = None  # on all other workers
        self._writers = OpenWriters()

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Observe the file operations of the script that runs in this context, to protect its output files.

        Raises IncompleteEnd if an earlier worker in slot `w0` died in the code after training, and running that code
        again is unsafe. Raises OrchError at the script's end if a subprocess has destroyed a file for good.
        """
        if self._setting.folder is None or not self._setting.spec.integrations:
            yield
            return
        self._start(self._setting.folder)
        process = os.getpid()
        diverting = nullcontext() if self._shared_logs is None else self._shared_logs.diverting_handlers()
        with listening(self._observe), before_child_processes(self._before_subprocess), diverting:
            try:
                yield
            except (Exception, SystemExit) as error:
                if os.getpid() == process and not isinstance(error, OrchError):
                    self.attempts.retry_setup(traceback.format_exception_only(error)[0].strip())
                    self._explain(error)
                raise
            else:
                self.attempts.retry_setup("the script has ended without training", only_if_trained=True)
                if os.getpid() == process and self._is_watching:
                    with unobserved():
                        self._subprocesses.check_losses()
                        self._check_lost_directory()
            finally:
                if os.getpid() == process:
                    self.stop()

    def _start(self, job_folder: Path) -> None:
        setting = self._setting
        spec = self._setting.spec
        folder = outputs_folder(job_folder, spec.name)
        with suppress(OSError):  # a full disk does not end training
            folder.mkdir(mode=0o700, exist_ok=True)
        run = setting.started_at
        slot, incarnation = slot_and_incarnation(setting.worker)
        name = f"{slot}:{setting.local_rank}" if setting.local_rank else str(slot)
        store = spec.checkpoint_url(str(job_folder.parent)).removeprefix("file://") if spec.checkpoint else folder
        self._store = os.path.realpath(store)
        self._folders = [*map(os.path.realpath, (job_folder, folder.parent))]
        self._folder = folder
        self._record = record = OutputRecord(folder, name, run, resumes=bool(spec.resume))
        record.forget_other_runs()
        record.refresh()
        self._save = UnfinishedSave(folder, job_folder)
        if name == MAIN:
            self._repair_save()
        self._keeper = FileKeeper(KeptFiles(folder), f"{job_folder}/{name}/", record, self._writers, self.warn)
        self._keeper.adopt(from_all=False)
        self._subprocesses = SetupSubprocesses(SubprocessBackups(folder), record, self._keeper, self._is_precious)
        self._setup = RepeatedSetup(record, self._keeper, self._subprocesses, self.warn, self._is_own)
        self._setup.put_back(also_for_others=True)
        self._logs = LogMarks(folder, record.root, self._writers)
        self._updates = UpdatedFiles(folder, record.root, run, self._fail_at_end, first_run=record.began_at)
        self._links = SetupLinks(record)
        self._appends = SetupAppends(folder, record, setting.process, self._writers, self.warn, self._fail_at_end)
        self._passes = PassWrites(record, self._fail_at_end)
        self._doubled = DoubledRows(record, is_resumed=bool(spec.resume))
        self._joins_others = name != MAIN and incarnation > 1
        if name == MAIN:
            record.add_pause("/", self._setup.began_at)
            self.main_progress = MainProgress(folder, run, first_run=record.began_at)
            self._logs.note_start(record.paths(Use.LOG))
            self._block = InterruptedBlock(
                folder / "block",
                run,
                self._keeper,
                self._writers,
                self.warn,
                self._fail_at_end,
                first_run=record.began_at,
            )
            if (earlier := self._block.earlier).name == END and earlier.run == run and earlier.obstacle:
                raise IncompleteEnd(
                    f"training is complete, but the main worker has died in the code after it. orch does not run that "
                    f"code again, because {earlier.obstacle}: check its files, and use `orch resume` to run it anyway"
                )
        else:
            self._shared_logs = SharedLogs(folder, setting.process, record, self._writers, self._appends.begun_anew)
        self._training = TrainingWrites(
            record, self._keeper, self._writers, self._block, self._logs, self._position, self.warn, self._is_common
        )
        self.attempts.start(folder, name, record, self._setup)
        self._is_watching = True

    def _repair_save(self) -> None:
        """Undo a save that the previous main worker has left incomplete, before the set-up can load it."""
        path = self._save.path(of_any_host=True)
        if not path or differences.has_other_writers(self._record, path):
            self._save.discard()
        elif text := self._save.repair(path):
            print(f"orch: {text}", file=sys.stderr, flush=True)

    def _begin_save(self, path: str) -> None:
        self._record.refresh()
        if not differences.has_other_writers(self._record, path):  # they may be writing the file at this moment
            self._save.begin(path)

    @unobserved()
    def stop(self) -> None:
        """Stop observing the script's file operations.

        This also restores the output files that were backed up to protect them from code that ran twice. It reports
        wrong output, such as a file that several workers have written.
        """
        if not self._is_watching:
            return
        if self._is_in_setup:
            self._setup.end()
            self._appends.drop_repeated()
        else:
            self._flush()
            self._training.close_logs()
            if self._block is not None:
                self._block.end()
                self._links.repair()  # a new worker may not have reached its loop
                self._report_split_folders()
                self._record.add_pause("/", time.time() + CLOCK_LAG_S)
            self._keeper.put_back()
            self._check_old_rows()
            self._report_writers()
        self.attempts.stop()
        self._is_watching = False

    def warn(self, text: str) -> None:
        """Give a notice about the script's output, which a resumed job repeats."""
        self._record.add_warning(text)
        self._report(text)

    def _is_own(self, path: str) -> bool:
        """Return whether `path` belongs to orch, whose checkpoints may be inside the script's output folder."""
        is_stored = path == self._store or STORED.match(path.removeprefix(f"{self._store}/")) is not None
        return is_stored or any(is_within(path, folder) for folder in self._folders)

    def _is_precious(self, path: str) -> bool:
        """Return whether a file in the script's output folders must survive the subprocesses of a set-up."""
        if self._is_own(path):  # running members delete old checkpoints, and write new ones
            return is_within(path, self._store) and not self._joins_others and not os.path.isdir(path)
        return self._setup.is_output(path)

    @unobserved()
    def _explain(self, error: BaseException) -> None:
        if self._last_event is None or self._setting.spec.workers == 1:
            return
        if hint := contested_paths.hint(error, self._last_event, self._record):
            error.add_note(hint)

    # ---------------------------------------------------------------- the set-up

    def declare_adapted(self) -> None:
        if self._is_watching:
            self._record.is_adapted = True

    @unobserved()
    def declare_folder(self, folder: str, trained_at: float | None) -> None:
        """Record that a framework writes its output to `folder`, so that the files there are protected.

        `trained_at` is the Unix time at which the job first began to train, if known. A resumed job that has lost
        orch's list of its output files uses this time to recognize them by their age.
        """
        if self._is_watching and not is_within(self._record.root, path := os.path.realpath(folder)):
            self._record.add(path, Use.FOLDER | Use.DECLARED)
            self._links.declare_folder(path)
            if trained_at is not None and self._setting.spec.resume:
                self._record.add_earlier_training(trained_at)

    @unobserved()
    def link_folder(self, name: str, target: str) -> None:
        """Make `name` a link to the folder `target` until the job ends, unless `name` exists."""
        if self._is_watching:
            link_folder(self._folder, name, target)

    def note_barrier(self) -> None:
        """Count a barrier call with which the script synchronizes with the main worker, `w0`, before training.

        The count shows which of the files that workers create at startup the script can expect to exist by now.
        """
        if self._is_watching:
            self._setup.barriers += 1

    @unobserved()
    def put_back(self) -> None:
        """Restore the output files that the script has deleted or overwritten on its way to the training loop."""
        if self._is_watching and self._is_in_setup:
            self._setup.put_back()

    def _before_subprocess(self) -> None:
        if self._is_watching and self._is_in_setup and not self._position.has_reached_loops():
            self._subprocesses.before_subprocess()

    # ---------------------------------------------------------------- training

    def reach(self, point: Point, *, is_announced: bool) -> None:
        """Record that the script has completed its code before `point`, and flush its open log files.

        `is_announced` is true if all workers know that the main worker may write files in the code that follows.
        """
        if not self._is_watching:
            return
        if self._is_in_setup:
            with unobserved():
                self._setup.put_back(also_for_others=self._block is not None)
                self._appends.drop_repeated()
                self._logs.note_loop(self._keeper.kept_by_others)
        else:
            self.advance()
            with unobserved():
                self._updates.end_point()
                if point.place is Place.END:
                    self._training.close_logs()
        self._logs.point = point
        self._training.is_announced = is_announced
        self._doubled.begin_batch()
        self._last_event = None

    def arrive(self, point: Point) -> None:
        """End the set-up if the script has the job's state at `point`, where it may have waited for that state."""
        if self._is_watching and self._is_in_setup:
            self._logs.point = point
            if point.place is Place.END or not self._position.is_fast_forwarding():
                with unobserved():
                    self._end_setup()

    @unobserved()
    def meet_others(self) -> None:
        """Record that this worker has the job's state, so that the other first workers have ended their set-ups too."""
        if not self._is_watching or self._is_in_setup:
            return
        if self._shared_logs is not None:
            self._shared_logs.divert()
        for path, is_changed in self._appends.drop_copies(is_late=self._position.step() > 0).items():
            if self._block is not None and Use.LOG in self._record.use_of(path, MAIN):
                if is_changed:
                    self._logs.keep_rows(path)  # where the set-up's lines end and training's begin is now unknown
            elif self._block is not None:
                self._logs.forget(path)

    def expect_main_code(self) -> None:
        """Record that all workers know that the main worker may write files before the loop's next point."""
        if self._is_watching:
            self._training.is_announced = True

    def has_new_unannounced_writes(self) -> bool:
        """Return whether, since the last call, the main worker has written another file without such a sign."""
        if not self._is_watching or not self._training.has_new_unwatched:
            return False
        self._training.has_new_unwatched = False
        return True

    @unobserved()
    def unannounced_files(self, *, has_test: bool) -> str:
        """Return the names of the files that the main worker writes without such a sign, if no other worker does.

        Unless the script `has_test` for the main worker, that is so only if orch has diverted the others' logs.
        """
        self._record.refresh()
        if not (has_test or self._record.paths(Use.DIVERTED)):
            return ""
        others_write = any(
            Use.UNWATCHED in use and slot != MAIN for uses in self._record.uses.values() for slot, use in uses.items()
        )
        return "" if others_write else self.main_only_files(unwatched=True)

    @unobserved()
    def report_main_gap(self, *, unwatched: bool) -> None:
        """Warn that training has gone on without a main worker. See :meth:`main_only_files` for `unwatched`."""
        if files := self.main_only_files(unwatched=unwatched):
            self.warn(
                f"the main worker was replaced before step {self._position.step() + 1}, so what it writes to {files} "
                f"may be incomplete: `run.once` and `run.save` write on whichever worker is alive"
            )

    @unobserved()
    def restore_folder(self, path: object) -> None:
        """Create the folder for the file `path` again, if another worker's set-up may just have deleted it."""
        if self._is_watching and not self._is_in_setup and isinstance(path, str | os.PathLike):
            self._subprocesses.restore_folder(os.path.realpath(path))

    @contextmanager
    def attempt(self, kind: str, call: object) -> Iterator[None]:
        """Return a context for code that another worker repeats if this one dies, without doubling its rows.

        `kind` names a sequence of such calls, which one worker at a time makes. `call` tells this call from all others
        of that kind and of the present workers, and is equal on all of them.
        """
        if not self._is_watching or self._once is not None:
            yield
            return
        self._once = OnceWrites(self._folder / kind, f"{self._setting.started_at} {self._setting.generation} {call}")
        with unobserved():
            lost, left = self._once.undo()
            if left:
                self.warn(f"a call runs again after it has deleted a file and written {listed(left)}: check the result")
            if lost:
                text = f"a call that updates {listed(lost)} has run twice, so entries may be there twice: correct them"
                self._fail_at_end(text, lost)
            if self._block is None and kind == "once":  # the main worker would make the call if it were alive
                self._training.allow_folders_again()
        try:
            with nullcontext() if self._shared_logs is None else self._shared_logs.passing_on():
                yield
        finally:
            self._once = None

    @property
    def acts_for_job(self) -> bool:
        """Whether no other worker runs the script's present line, as in ``run.once``."""
        return not self._is_watching or self._once is not None or Use.DIRECT not in self._training.manner

    @unobserved()
    def diverted(self, path: str) -> str:
        """Return the place in the job's folder that a worker other than the main one writes instead of `path`."""
        return path if self._shared_logs is None else str(self._shared_logs.own_path(os.path.realpath(path)))

    def in_trial(self) -> AbstractContextManager[None]:
        """Return a context for a trial's passes, in which the script must not write to its files."""
        return self._passes.in_trial() if self._is_watching and not self._is_in_setup else nullcontext()

    def _is_common(self) -> bool:
        return self.is_same_on_all() and not (is_loading_samples() or differences.tells_workers_apart())

    def advance(self) -> None:
        """Flush the script's open log files, and restore any output files that orch has backed up to protect them.

        Call this between steps. A new worker first skips the steps that the job has already done. From the first call
        after that, the files that the script writes count as output of training.
        """
        if not self._is_watching:
            return
        with unobserved():
            if self._is_in_setup and self._position.is_fast_forwarding():
                self._setup.put_back()
            elif self._is_in_setup:
                self._end_setup()
            else:
                sizes = self._writers.sizes if self._writers else {}
                self._flush()
                if sizes or self._passes.appended:
                    grown = dict(sizes.items() - self._writers.sizes.items())
                    self._passes.compare_rows(grown, self._position.losses)
                self._training.note_closed()
                if self._block is None or self._block.present is None:
                    self._keeper.put_back()
                if self._old_rows and self._position.step() > self._old_rows_until:
                    self._check_old_rows()
                if self._block is not None and self._position.step() in CHECKED_STEPS:
                    self._report_writers()

    @unobserved()
    def end_training(self) -> None:
        """Record that the code after training begins."""
        if not self._is_watching:
            return
        if self._is_in_setup:
            self._end_setup()
        self._flush()
        if self._block is not None and self._block.present is None:
            self._keeper.adopt(from_all=True)  # from a new worker that is still in its set-up
            self._setup.put_back()
            self.begin_block(END)

    def for_job(self, *, on_all_workers: bool = False) -> AbstractContextManager[None]:
        """Return a context for code whose file writes another worker will complete if this worker dies.

        orch does not warn that files written in this context may be incomplete. Set `on_all_workers` if every worker
        runs the code. By default only one worker is assumed to run it, as with ``run.once``.
        """
        return self._writing(lambda manner: manner & (Use.DIRECT if on_all_workers else Use.NONE))

    @contextmanager
    def for_script(self) -> Iterator[None]:
        """Return a context that suspends :meth:`for_job` and :meth:`attempt`, for a hook of the script's own."""
        once, self._once = self._once, None
        try:
            with self._writing(lambda _: Use.DIRECT | Use.UNWATCHED):
                yield
        finally:
            self._once = once

    @contextmanager
    def _writing(self, change: Callable[[Use], Use]) -> Iterator[None]:
        """Return a context in which the script's writes are recorded with other flags."""
        if not self._is_watching:
            yield
            return
        self._flush()
        before = self._training.manner
        self._training.manner = change(before)
        try:
            yield
        finally:
            self._flush()
            self._training.manner = before

    @unobserved()
    def begin_block(self, name: str) -> None:
        """Start recording the file operations of a block of code that only the main worker, `w0`, runs.

        The previous main worker may have died in the same block at the same step. In that case, side effects of running
        it twice, such as duplicate log lines, are repaired when the block ends.
        """
        if self._is_watching and self._block is not None and not self._is_in_setup:
            self._flush()
            self._block.end()
            self._block.begin(name, self._position.step())

    @unobserved()
    def end_block(self) -> None:
        if self._is_watching and self._block is not None:
            self._flush()
            self._block.end()

    def obstacle(self, name: str) -> str:
        """Return why the section `name` of the script cannot safely be run again, or "" if it can.

        This matters if the previous worker in slot `w0` died in that section, for example after moving an input file.
        """
        return "" if self._block is None else self._block.obstacle(name, self._position.step())

    @unobserved()
    def has_written(self, path: str, *, since: float) -> bool:
        """Return whether this job's training has created the file `path`, and not before the Unix time `since`."""
        if not self._is_watching:
            return False
        self._record.refresh()
        is_older = os.path.exists(path) and os.path.getmtime(path) < since
        return not is_older and Use.CREATED | Use.WRITTEN in self._record.use_of(os.path.realpath(path))

    @unobserved()
    def main_only_files(self, *, unwatched: bool) -> str:
        """Return the names of the files that only the main worker, `w0`, writes, as text for a warning.

        If the flag `unwatched` is true, list only files that may stay incomplete when that worker dies, because its
        replacement would not repeat the code that writes them.
        """
        if not self._is_watching:
            return ""
        self._record.refresh()
        paths = differences.main_only_files(self._record, Use.UNWATCHED if unwatched else Use.DIRECT)
        paths += self._record.paths(Use.DIVERTED_ROWS) if unwatched else []
        return differences.at_risk(self._record, paths) if unwatched else listed(paths)

    def _end_setup(self) -> None:
        self._writers.find()
        self._writers.flush()
        self._setup.end()
        self._appends.drop_repeated()
        if self._shared_logs is not None:
            self._shared_logs.end_setup()
        if self._block is not None and self._setting.spec.resume:
            old_stops.undo(self._folder, self._record, self._writers, self._position.step(), self.warn)
        logs_with_old_rows = self._rewind_logs()
        if self.main_progress is not None and self._logs.point.place != Place.END:
            reached = self.main_progress.earlier.point
            self._updates.rewind(self._logs.point, reached, has_restored=self._position.has_restored())
        if self._block is not None:
            self._subprocesses.keep_logs()
        self._links.repair()
        self.attempts.succeed()
        self._record.add_training()
        self._is_in_setup = False
        self._training.begin()
        if self._block is None:
            return
        for text in [*self._record.warnings]:  # of earlier runs, or of a time without a leader
            self._report(text)
        if self._block.logged_at > self._position.step():
            self._old_rows = {path: size_of(path) for path in logs_with_old_rows}
            self._old_rows_until = self._block.logged_at

    def _check_old_rows(self) -> None:
        """Report the logs from which the rows of repeated steps could not be removed, if those steps have added any."""
        old_rows, self._old_rows = self._old_rows, {}
        for path, size in old_rows.items():
            problem = f"steps have run again, and orch could not remove their earlier rows from {shown(path)}"
            if log_lines.rows(log_lines.read(path, size)) & log_lines.rows(log_lines.read(path, stop=size)):
                self._fail_at_end(f"{problem}, which now has them twice: remove one set", [path])
            elif size_of(path) > size:  # the user may have removed them, or each row may hold a duration
                result_warnings.doubt(f"{problem}, which may have their lines twice")

    def _rewind_logs(self) -> list[str]:
        """On the main worker, remove the rows that the job is going to write again. Return the logs that keep some."""
        record = self._record
        if self.main_progress is None or self._logs.point.place == Place.END:
            return []
        record.refresh()
        earlier = self.main_progress.earlier
        self._training.repeats_until = earlier.point
        of_main = differences.main_only_files(record, Use.DIRECT | Use.LOG)
        direct = record.paths(Use.DIRECT | Use.LOG)
        emptied = {*direct}.intersection(self._keeper.kept_by_others())
        of_main += [path for path in emptied if not differences.has_other_writers(record, path)]
        # Running members may be appending to the logs of `run.once`.
        of_any_worker = {*record.paths(Use.LOG)} - {*direct} if self._position.has_restored() else ()
        rewound = {path for path in {*of_main, *of_any_worker} if self._rewind_log(path, earlier)}
        return [path for path in direct if path not in rewound and Use.REPEATED in record.use_of(path)]

    def _rewind_log(self, path: str, earlier: Reached) -> bool:
        with self._keeper.backup_of(path) as kept:  # a slower worker's set-up has just emptied the log
            is_rewound = self._logs.rewind(path, earlier, kept or path)
            if kept:  # this worker must continue at the end of the remaining rows
                with suppress(OSError), self._writers.rewritten([path], [path]):
                    shutil.copyfile(kept, path)
            return is_rewound

    def _observe(self, event: FileEvent) -> None:
        if not self._is_watching:
            return
        path = event.path
        is_script = threading.current_thread() is threading.main_thread()
        if event.operation is not Operation.READ and self._is_own(path):
            if is_script and event.operation is Operation.REMOVE and not self._position.has_reached_loops():
                self._protect_checkpoint(path)
            return
        if self._is_in_setup and is_script and self._has_arrived():
            self._end_setup()
        if self._is_in_setup:
            is_first_try = self._joins_others and is_script and self.attempts.is_first
            if is_first_try and event.operation is Operation.REMOVE and self._setup.is_output(path):
                self.attempts.retry_setup(f"it would delete {shown(path)}, which other workers may be using")
            if not self._position.has_reached_loops():
                self._appends.observe(event)
            self._setup.observe(event)
            self._links.observe(event)
            if not self._position.has_reached_loops():
                self.attempts.watch_checkpoints(event)
        elif not self._record.is_library_cache(path):
            is_direct = is_script and Use.DIRECT in self._training.manner
            is_in_pass = (shard := self._position.shard()) is not None or self._passes.is_in_trial
            if is_direct and is_in_pass:
                self._passes.observe(event, self._position.step(), shard)
            if is_script and event.operation in OPENS and not self._position.is_training():
                self.before_final_write()
            if is_script and self.main_progress is not None and self._position.is_training():
                was_read = self.main_progress.has_read(event)
                # A log returns to its marks instead, and the reports to a framework's loggers are never repeated.
                is_log = Use.LOG in self._record.use_of(path) or self._training.manner == Use.DIRECT
                is_undone = not is_log and self._updates.record(event, self._logs.point, was_read=was_read)
                self.main_progress.observe(event, is_undone=is_undone)
            if is_script and self._block is not None:
                if self._block.present is None and not self._position.is_training():
                    self.begin_block(END)
                self._block.observe(event)
                if event.starts_anew:
                    self._begin_save(path)  # last, because it moves the file's content aside
            if is_script and self._once is not None:
                self._once.observe(event)
            self._subprocesses.observe(event)
            self._training.observe(event, is_script=is_script)
            if is_direct and not is_in_pass:
                self._doubled.observe(event)
        if is_script:
            self._last_event = event
            if event.operation is not Operation.READ and is_package_cache(path) and is_by_script():
                self._own_in_cache.add(path)
        if event.operation in OPENS and is_script and not event.is_descriptor:
            self._writers.note_open(path, 0 if event.operation is Operation.TRUNCATE else size_of(path))
        if event.operation in OPENS:
            self._training.note_open(path)

    def _has_arrived(self) -> bool:
        """Return whether the script has the job's state, and has passed the point of the loop that belongs to it.

        A library may read a file in between. The set-up must not end there, because the logs return to that point.
        """
        position = self._position
        return position.is_training() and not position.is_fast_forwarding() and self._logs.point.step == position.step()

    def _protect_checkpoint(self, path: str) -> None:
        """Keep a starting script from deleting orch's checkpoints, which other workers may be reading."""
        if is_within(path, self._store) and path.endswith((".json", ".safetensors")) and self._record.has_trained:
            self.attempts.retry_setup(text := f"it deletes {shown(self._store)}, which has the job's checkpoints")
            raise ConfigurationError(
                f"the script's set-up cannot run again, because {text}: choose another --checkpoint"
            )

    def _flush(self) -> None:
        if self._is_watching and not self._is_in_setup:
            self._training.flush()
            with unobserved():
                self._save.end()
                self._subprocesses.keep_written()
                if self._shared_logs is not None:
                    self._shared_logs.note_rows(self._position.step())

    def _report_writers(self) -> None:
        self._record.refresh()
        if logs := differences.multiplied_logs(self._record):
            remedy = FRAMEWORK_REMEDY if self._record.is_adapted else OWN_REMEDY
            self._fail_at_end(f"several workers have appended the same rows to {listed(logs)}: {remedy}", logs)
        if self._record.is_adapted and (copies := differences.per_rank_files(self._record)):
            self.warn(
                f"{listed(copies)} are written per rank, but every worker sees all samples, so together they may have "
                f"each sample several times: use only those of rank 0, or use `orch torchrun`"
            )

    def _check_lost_directory(self) -> None:
        self._record.refresh()
        lost = [path for path in self._record.paths(Use.WRITTEN) if is_package_cache(path)]
        if lost and self._block is not None and not self._setting.results:
            declared = self._record.paths(Use.DECLARED)
            own = [path for path in lost if path in self._own_in_cache or any(is_within(path, top) for top in declared)]
            text = (
                f"Ray will delete {listed(own or lost)} with its copy of the project: use an absolute path, or --on ray"
            )
            if own:
                self._fail_at_end(text, [])
            else:  # a library's files may be incidental
                self.warn(text)

    def _report_split_folders(self) -> None:
        earlier = self._training.earlier
        setup = self._setup
        self._record.refresh()
        created = setup.created | setup.asked_for.intersection(self._record.paths(Use.CREATED_IN_SETUP))
        if earlier and (folders := differences.split_output_folders(self._record, created, earlier, setup.began_at)):
            self.warn(
                f"a later set-up has chosen a new folder, so the script's files are spread over {listed(folders)}"
                + ("" if self._record.is_adapted else ": name the folder after run.name or run.started_at")
            )
