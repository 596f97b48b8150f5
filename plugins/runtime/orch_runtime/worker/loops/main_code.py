"""The guarantee that code which only the main worker, `w0`, runs in a script's own loop is never skipped.

Three rules give it:

1. If the script has such code, such as ``if run.is_main: save()``, the other workers pause while the job has no main
   worker. A script that only prints there needs none, and trains on.
2. The main worker records each point of the loop that it has passed. Every worker records the last point at which such
   code was *due*, because the script read ``run.is_main`` there. That record is part of the training state.
3. A new main worker compares the two. If its predecessor has died before the end of due code, the workers have trained
   past the state that this code needs. So the job returns to a checkpoint from before it, and the repeated steps give
   the same weights (`protocol/leader/missed_work.py`). It also returns to one if such code keeps values in variables,
   such as the best score, and the new main worker has another worker's values.

The search of the source only causes pauses and repetitions. Where it finds a test that orch cannot observe at run time,
such as one of a copy of ``run.is_main``, the code after every point counts as due.
"""

import linecache
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.ids import GlobalStep, slot_and_incarnation
from orch_runtime.messages.status import MissedWork
from orch_runtime.worker.loops.loop_position import LoopPosition
from orch_runtime.worker.loops.script_tracking import ScriptTracking
from orch_runtime.worker.outputs.loop_points import Place, Point
from orch_runtime.worker.outputs.main_progress import MainProgress, Reached
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.user_code.main_sites import Site, find_sites, only_prints, own_files
from orch_runtime.worker.variables.main_variables import changed_in
from orch_runtime.worker.view.control_bridge import ControlBridge

ATTRIBUTE = "is_main"
COPY = re.compile(rf"(?<!\.)\b{ATTRIBUTE}\b|\.{ATTRIBUTE}\s*=(?!=)")  # a variable or another attribute of that name
ONLY_ON_MAIN = (
    "only the last main worker had the values of {names}. To lose no step with it, compute such values on every "
    "worker, and only write files on the main one"
)


@dataclass(eq=False, repr=False)
class MainCode:
    """The part of a worker that follows the script through the points of its loop, and applies those rules.

    A framework's adapter has rules of its own, so under a framework this only reports the points to `outputs`.
    """

    _setting: WorkerSettings
    _bridge: ControlBridge
    _steps: StepDriver
    _position: LoopPosition
    _outputs: ScriptOutputs
    _tracking: ScriptTracking

    def __post_init__(self) -> None:
        self._sites: list[Site] = []  # in training
        self._run = int(self._setting.started_at * 1000)
        self.duties = MainDuties.NONE
        self._was_read = False  # the script has read `run.is_main`
        self._is_always_due = False
        self._is_due = False  # since `_point`
        self._point = Point(0, 0, Place.EPOCH)
        self._is_on_its_way = True
        self.before_end: Callable[[], None] = lambda: None  # an adapter's last chance to call `repeat`

    @property
    def _applies(self) -> bool:
        return self._position.is_own_loop and not self._setting.alone

    @property
    def is_at_top_of_epoch(self) -> bool:
        """Whether the script has yet to fetch the present epoch's first batch, or to reach the job's position."""
        return self._is_on_its_way or self._point.place is Place.EPOCH

    def declare(self, duties: MainDuties) -> None:
        """Tell the job which parts of the script must not run without a main worker. Duties only ever grow."""
        if duties > self.duties:
            self.duties = duties
            self._bridge.tell(main_duties=duties)

    def search_script(self) -> None:
        """Look for code that only the main worker runs. Call this when the script enters its loop over epochs."""
        if not self._applies:
            return
        sites = find_sites(sys._getframe(), tests={ATTRIBUTE})
        in_training = self._sites = [site for site in sites if not site.follows_training]
        if in_training:
            has_copy = any(COPY.search("".join(linecache.getlines(file))) for file in own_files())
            self._is_always_due |= has_copy or any(ATTRIBUTE not in site.asked for site in in_training)
            self.declare(MainDuties.TRAINING)
        elif sites:
            self.declare(MainDuties.END)

    def note_read(self, frame: FrameType) -> None:
        """Record that the script has read ``run.is_main`` in `frame`."""
        self._was_read = True
        self.declare(MainDuties.END)
        is_training = self._applies and self._position.in_epochs
        if is_training and not self._is_due and not only_prints(frame.f_code.co_filename, frame.f_lineno):
            self.note_due()
            self.declare(MainDuties.TRAINING)

    def rely_on_main(self) -> None:
        """Record that this worker discards what it logs at any point, because the main worker logs the same."""
        self._is_always_due = True
        self.declare(MainDuties.TRAINING)

    def note_due(self) -> None:
        """Record that only the main worker runs some code before the loop's next point."""
        if self._applies and self._position.in_epochs:
            self._is_due = True
            self._outputs.expect_main_code()

    # ---------------------------------------------------------------- the points of the loop

    def reach(self, place: Place) -> None:
        """Record that the script has completed its code before `place`. Call :meth:`arrive` before it continues."""
        left = self._point
        follows_epoch = place is Place.END and not self._is_on_its_way  # by then the position is at the next epoch
        epoch = left.epoch if follows_epoch else self._position.epoch
        self._point = Point(self._steps.global_step, epoch, place)
        # A worker that joins at the epoch's first batch runs the top of the epoch itself. So that code counts as a part
        # of the first step.
        is_first_batch = left.place is Place.EPOCH and place is Place.BATCH
        if not is_first_batch:
            if (self._is_due or self._is_always_due) and not self._is_on_its_way:
                self._steps.history.main_due = (self._run, *left)
                if self._setting.place:
                    self._tracking.note_main_code()
            self._is_due = False
        self._outputs.reach(self._point, is_announced=self._is_due or self._is_always_due)
        if not self._is_on_its_way:
            self._record_progress()
        if self._applies and self.duties is not MainDuties.TRAINING and self._has_unannounced_writes():
            self.declare(MainDuties.TRAINING)

    def arrive(self) -> None:
        """End this worker's set-up if the job continues at the script's present point, and make up for missed code."""
        if not self._is_on_its_way:
            return
        self._point = self._point._replace(step=self._steps.global_step)
        self._outputs.arrive(self._point)
        lacks_state = self._outputs.is_fast_forwarding() or self._steps.applied is None
        if lacks_state and self._point.place is not Place.END:
            return
        self._is_on_its_way = False
        self._outputs.meet_others()
        if self._applies and (progress := self._outputs.main_progress) is not None:
            self._make_up(progress)
            self._recover_variables()
        self._record_progress()

    def _record_progress(self) -> None:
        if (progress := self._outputs.main_progress) is None:
            return
        if self._point.place is Place.END and not self._bridge.news.is_stopped:
            progress.is_frozen = False  # the job's error is about to tell the user what is missing
        progress.reach(self._point)

    def _has_unannounced_writes(self) -> bool:
        """Return whether the main worker alone has just written files, in code where no test for it was noticed."""
        return self._outputs.has_new_unannounced_writes() and bool(self._unannounced_files(has_test=self._was_read))

    def _unannounced_files(self, *, has_test: bool) -> str:
        has_others = self._setting.spec.workers > 1 or self._steps.members > 1
        return self._outputs.unannounced_files(has_test=has_test) if has_others else ""

    # ---------------------------------------------------------------- on a new main worker

    def _make_up(self, progress: MainProgress) -> None:
        """Let the job return to a checkpoint, if no main worker has completed some code before the present point.

        This process then ends. The call returns if the job cannot go back, or is being stopped.
        """
        reached = self._incomplete_from(progress)
        if reached is None or not self._setting.spec.main_timeout_s:
            if reached is not None or self._behind(progress) is not None:
                self._outputs.report_main_gap(unwatched=reached is None)
            return
        point = reached.point
        # A checkpoint of the same step may follow the code after a loop over batches.
        latest = point.step - (point.place == Place.AFTER_BATCHES)
        self._go_back(reached, point.step, self._outputs.main_only_files(unwatched=False), latest)
        progress.freeze(reached)
        if not self._bridge.fails_at_end:  # the job is being stopped
            text = f"the main worker's code after step {point.step} is incomplete; a resume runs it again"
            print(f"orch: {text}", file=sys.stderr, flush=True)

    def _recover_variables(self) -> None:
        """Let the job return to a checkpoint, if only the last main worker had the values of some variables."""
        is_ending = self._bridge.fails_at_end or self._bridge.news.is_stopped
        if is_ending or not self._tracking.is_behind_main or not (names := ", ".join(changed_in(self._sites))):
            return
        if not self._setting.spec.main_timeout_s:
            result_warnings.doubt(ONLY_ON_MAIN.format(names=names))
            return
        print(f"orch: {ONLY_ON_MAIN.format(names=names)}", file=sys.stderr, flush=True)
        step = self._point.step
        # A checkpoint that has given this state was written while the job had no main worker.
        self.repeat(step, names, latest=step - self._steps.has_restored)

    def repeat(self, step: int, subjects: str, *, latest: int) -> None:
        """Return to a checkpoint up to the step `latest`, because the code after `step` cannot be made up for."""
        progress = self._outputs.main_progress
        self._go_back(Reached() if progress is None else progress.earlier, step, subjects, latest)

    def _go_back(self, reached: Reached, step: int, subjects: str, latest: int) -> None:
        trained_s = None if reached.began_at is None else reached.at - reached.began_at
        work = MissedWork(GlobalStep(step), latest, subjects, reached.obstacle_step, reached.obstacle, trained_s)
        self._bridge.tell_now(missed_work=work, activity="waits for the job to return to a checkpoint", paused=True)
        self._bridge.wait_until(lambda: self._bridge.fails_at_end or self._bridge.news.is_stopped)
        self._bridge.clear_activity()

    def _incomplete_from(self, progress: MainProgress) -> Reached | None:
        """Return the last record of the main worker that has left due code incomplete, or None if there is none."""
        here = self._point
        if (due := self._steps.history.main_due) is not None and Point(*due[1:]) < here:
            reached = progress.of_run(due[0])
            if reached is None and due[0] == self._run and not self._steps.resumed_at:
                # A predecessor on a host with another folder has at least begun the last step.
                has_predecessor = slot_and_incarnation(self._setting.worker)[1] > 1
                reached = Reached(Point(max(0, here.step - 1) if has_predecessor else 0, 0, Place.EPOCH))
            if reached is not None and reached.point <= Point(*due[1:]):
                return reached
        reached = self._behind(progress)
        # By now the other workers would have written such files too, unless the script has some test.
        return reached if reached is not None and self._unannounced_files(has_test=True) else None

    def _behind(self, progress: MainProgress) -> Reached | None:
        """Return the last record of this run's previous main worker, if training has gone on without it."""
        reached = progress.of_run(self._run)
        is_behind = reached is not None and reached.point < self._point and reached.point.place != Place.END
        return reached if is_behind else None
