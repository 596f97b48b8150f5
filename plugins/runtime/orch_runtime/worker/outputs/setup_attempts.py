"""Further attempts at a script's set-up, in a new process that sees fewer or more of the job's own files."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from orch_core.contracts.ids import slot_and_incarnation
from orch_runtime.local.output_record import OutputRecord
from orch_runtime.worker.outputs.differences import listed
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, unobserved
from orch_runtime.worker.outputs.own_checkpoints import OwnCheckpoints
from orch_runtime.worker.outputs.repeated_setup import RepeatedSetup
from orch_runtime.worker.outputs.setup_retry import Remedy, SetupRetry
from orch_runtime.worker.outputs.training_writes import ScriptPosition
from orch_runtime.worker.process.settings import WorkerSettings


class SetupAttempts:
    """The decisions on which of the job's output files a set-up sees, and on whether it runs once more.

    The methods do nothing before :meth:`start` and after :meth:`stop`.

    Args:
        is_own: Returns whether a path belongs to orch, and not to the script.
        stop_watching: A function that ends the observation of the script's files, and restores what was backed up.
        restart: A function that ends this process, so that the agent starts a replacement.

    Attributes:
        may_be_adapted: Whether the script seems to train through a framework such as Lightning. That is assumed if it
            has imported one and has not called ``orch.init()``.
    """

    def __init__(
        self,
        setting: WorkerSettings,
        position: ScriptPosition,
        is_own: Callable[[str], bool],
        warn: Callable[[str], None],
        stop_watching: Callable[[], None],
        restart: Callable[[str], NoReturn],
    ) -> None:
        self._setting = setting
        self._position = position
        self._is_own = is_own
        self._warn = warn
        self._stop_watching = stop_watching
        self._restart = restart
        self.may_be_adapted = False
        self._is_watching = False
        self._is_in_setup = True

    def start(self, folder: Path, name: str, record: OutputRecord, setup: RepeatedSetup) -> None:
        """Hide the files that an earlier attempt of the process `name` has blamed. `folder` holds those findings."""
        self._record = record
        self._setup = setup
        slot, _ = slot_and_incarnation(self._setting.worker)
        attempts = f"{self._setting.started_at} {self._setting.generation}"
        self._retry = SetupRetry(folder / f"retry-{name}", attempts)
        self._checkpoints = OwnCheckpoints(folder / f"checkpoints-{slot}", attempts, record, self._is_scripts_output)
        if self._retry.remedy is Remedy.HIDE_OUTPUT:
            self._setup.hide(self._setup.hideable(self._retry.error))
        elif self._checkpoints.is_hiding:
            self._setup.hide_where(self._checkpoints.is_hideable)
        self._is_watching = True

    def succeed(self) -> None:
        """Record that the set-up has reached the point at which the job continues."""
        self._retry.succeed()
        self._is_in_setup = False

    def stop(self) -> None:
        self._is_watching = False

    @property
    def is_first(self) -> bool:
        """Whether no earlier attempt at this set-up has failed."""
        return not self._retry.remedy

    @property
    def has_real_clock(self) -> bool:
        """Whether the script should get the real time when it formats timestamps before training.

        Normally it gets the job's start time, so that all workers choose the same file names. orch switches to the real
        time after the script has failed at startup, because the cause may be that such a name already exists.
        """
        return self._is_watching and self._retry.remedy is Remedy.REAL_CLOCK

    @unobserved()
    def is_output(self, path: str) -> bool:
        """Return whether `path` was written during this job's training.

        The result is always False in a process that hides the job's output files from its script, or that does not
        observe file operations.
        """
        is_visible = self._is_watching and self._retry.remedy is not Remedy.HIDE_OUTPUT
        return is_visible and self._setup.is_output(os.path.realpath(path))

    @unobserved()
    def retry_setup(self, error: str, *, only_if_trained: bool = False) -> None:
        """Restart this worker after its script has failed before training, if a change of visible files may help.

        If existing output files of this job may have caused the failure, they are hidden from the next process. If
        instead orch has been hiding the script's checkpoints, the next process will see them again. In both cases this
        process ends. Otherwise the method returns normally.
        """
        if not (self._is_watching and self._is_in_setup):
            return
        is_adapted = self._record.is_adapted or (self.may_be_adapted and not only_if_trained)
        if is_adapted and (paths := self._setup.hideable(error)) and self._retry.fail(error):
            reason = f"has stopped, perhaps because of this job's own files ({error})"
            self._repeat_setup(reason, f"will not see {listed(paths)}")
        if self._checkpoints.stop_hiding_permanently():
            self._retry.succeed()
            self._repeat_setup(f"has stopped without the script's own checkpoints ({error})", "will see them")

    def _repeat_setup(self, reason: str, remedy: str) -> NoReturn:
        self._stop_watching()
        text = f"the set-up of {self._setting.worker} {reason}"
        print(f"orch: {text}. It runs once more, and {remedy}", file=sys.stderr, flush=True)
        self._restart(text)

    @property
    def checkpoints_read(self) -> str:
        """The checkpoint files that the script has saved itself and has loaded before training, as text for a message.

        The text is empty if there are none.
        """
        return listed(self._checkpoints.read) if self._is_watching else ""

    @unobserved()
    def note_resume(self, path: str) -> None:
        """Record that the script asks its framework, such as Lightning, to resume from the checkpoint `path`.

        If the script has saved that checkpoint itself, orch treats this as if the script had opened the file.
        """
        if self._is_watching and self._is_scripts_output(resolved := os.path.realpath(path)):
            self._checkpoints.read.add(resolved)

    @property
    def may_have_read_checkpoints(self) -> bool:
        """Whether the script may have loaded a checkpoint that it saved itself, before its training loop.

        If orch is not observing file operations, it cannot rule that out, so the value is True.
        """
        return not self._is_watching or bool(self._checkpoints.read)

    @unobserved()
    def blame_checkpoints(self, departure: str) -> bool:
        """Return whether loading its own checkpoint may explain why the script is at the wrong epoch or step.

        `departure` is a text that says how the script's position differs from the job's.

        This method may restart the worker instead of returning. Where possible, it first restarts it with the
        checkpoint files hidden. If the new process shows the same mismatch, the files were not the cause, and the
        worker is restarted once more with the files visible.
        """
        if not self._is_watching:
            return False
        checkpoints = self._checkpoints
        if checkpoints.rule_out_as_cause(departure):
            self._repeat_setup("does the same without the script's own checkpoints", "will see them")
        if not checkpoints.read or checkpoints.is_ruled_out_as_cause(departure):
            return False
        self._avoid_checkpoints(departure)
        return True

    def _avoid_checkpoints(self, departure: str = "") -> None:
        if self._checkpoints.hide(departure):
            reason = f"reads {self.checkpoints_read}, which this job has written, although orch resumes the job itself"
            self._repeat_setup(reason, "will not see the script's own checkpoints")

    def report_hidden_checkpoints(self) -> None:
        """Warn if orch has hidden the script's own checkpoint files, to keep it from resuming by itself.

        The script may then lack values that only those files hold, such as its best score. A script that uses a
        framework such as Lightning gets no warning, because orch restores all variables of such a script.
        """
        if self._is_watching and self._checkpoints.is_hiding and not self._record.is_adapted:
            self._warn(
                f"the set-up does not see {self._checkpoints.hidden_files} any more, because orch resumes the job "
                f"itself: give run.keep() whatever else the script has restored from there, such as its best score"
            )

    def reach_loops(self) -> None:
        """Let the script see the checkpoint files that it saved itself, now that it has reached its training loop.

        They may have been hidden to keep the script from resuming by itself, but the loop may need them.
        """
        if self._is_watching and self._retry.remedy is not Remedy.HIDE_OUTPUT:
            self._setup.stop_hiding()

    def watch_checkpoints(self, event: FileEvent) -> None:
        if event.operation in (Operation.TRUNCATE, Operation.RENAME):
            self._checkpoints.note_write(event.path)
        elif event.operation is Operation.READ and not self._is_own(event.path):
            is_binary_output = self._checkpoints.note_read(event.path)
            if is_binary_output and self._record.is_adapted and self._position.continues_job():
                self._avoid_checkpoints()

    def _is_scripts_output(self, path: str) -> bool:
        return not self._is_own(path) and self._setup.is_output(path)
