"""The job's loop over epochs, driven by the loops that an Accelerate script has around its batches.

With ``for epoch in range(n)`` around a `for` loop over the data, each iteration is an epoch of the job. Otherwise each
pass over the training data is one, and the positions of the script's ranges are part of the job's state.

The source only suggests which case it is. The first request for a batch decides, and the job records the outermost
loop of that request. A later worker joins when it reaches that loop, so it enters with the job's variables, or skips
the loop if training is over.
"""

import ast
import dis
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import FrameType
from typing import Any, NoReturn

from orch_adapters import (
    Generators,
    LineEvents,
    Snapshot,
    Training,
    adapter_session,
    fingerprints,
    listed,
    scopes_of,
    script_frames,
    shift_readers,
)
from orch_core import Run
from orch_core.contracts.errors import LoopError
from orch_integration_transformers import training_loop_detection as detection
from orch_integration_transformers import unsupported_accelerate
from orch_integration_transformers.loop_entrance import LoopEntrance, jump_into, jump_past
from orch_integration_transformers.resumable_range import OtherLoops, Position, Positions, Sized, Watch
from orch_integration_transformers.training_loop_detection import Reader, Running
from orch_integration_transformers.unrestored_state import calls_before_batches

ENDLESS = 2**31 - 1  # epochs
# The instructions of `break` and `return` that drop an iterator. They cannot raise.
LEAVES_LOOP = ("POP_TOP", "POP_ITER")


@dataclass(frozen=True, slots=True)
class Start:
    """A snapshot of the script's state on entering a loop that may turn out to be the training loop."""

    at: Running
    generators: Generators
    other_loops: int  # over loaders, so far
    values: Mapping[Any, Any] | None  # fingerprints of the script's variables, if training begins only later


class ScriptEpochs:
    """The driver that advances the job's epochs as an Accelerate script runs through its own loops.

    Args:
        begin: Prepares the script's objects. It also gets the first epoch.
        close_pass: Closes the loop over the training data, if one is open.
    """

    def __init__(self, run: Run, begin: Callable[[Start, int], Training], close_pass: Callable[[], None]) -> None:
        self._run = run
        self._begin = begin
        self._close_pass = close_pass
        self._control = adapter_session(run).step_loop
        self._watch = Watch(self._take)
        self._entrance = LoopEntrance(self._reach)
        self.positions = Positions()
        self.other_loops = OtherLoops()
        self.has_ended = False  # the script has left its training loop
        self.outer_name = ""  # of the outermost loop that trains; "" once the script has left it
        self._training: Training | None = None
        self._epochs: Generator[int] | None = None
        self._counting: Position | None = None  # the script's loop over epochs
        self._starts: dict[detection.Loop, Start] = {}
        self._outer: Running | None = None  # the outermost loop, if it counts steps
        self._is_unread = False  # the present epoch has begun before the script has asked for its first batch
        self._lacks_state = False  # this worker has joined, and installs the state only with its first pass
        self._empty_loops = 0
        self._exit: LineEvents | None = None  # of a `while` loop
        self._skipped: tuple[Snapshot, list[str]] | None = None  # the objects and weights after a skipped `while` loop

    @property
    def are_counted(self) -> bool:
        """Whether the job's epochs are the iterations of one of the script's loops."""
        return self._counting is not None

    def watch(self, frame: FrameType) -> None:
        """Watch for the training loop, after the script has called `prepare` at `frame`."""
        self._starts.clear()
        self._watch.begin(frame)
        if self._known_entrance.endswith(_range_loop_entrance("")):
            return
        files = {caller.f_code.co_filename for caller in script_frames(frame)}
        find = detection.loops_of if self._known_entrance else detection.training_while_loops
        self._entrance.begin(frame, {file: find(file) for file in files})

    # ---------------------------------------------------------------- entering the loops

    @property
    def _known_entrance(self) -> str:
        """The loop at which this worker joins the job, or "" if it has joined or is among the job's first workers."""
        is_later = self._training is None and adapter_session(self._run).comes_later
        return (self._control.entrance or "") if is_later else ""

    def _start_at(self, at: Running, *, is_tentative: bool = False) -> Start:
        return Start(at, Generators.now(), self.other_loops.counted, fingerprints(at.frame) if is_tentative else None)

    def _open(self, start: Start, count: int = ENDLESS, first: int = 0) -> None:
        self._entrance.end()
        self._starts.clear()
        self._training = self._begin(start, first)
        self._epochs = self._training.epochs(count, start=first)
        self._training.session.at_script_end.append(self.end)
        self._control.has_left = self._has_left

    def _next_epoch(self) -> int | None:
        assert self._epochs is not None
        return next(self._epochs, None)

    def _join(self, at: Running, *, installs: bool = True) -> None:
        """Join the job when the script reaches its step loop `at`. With `installs`, load the job's state at once."""
        self._open(self._start_at(at))
        assert self._training is not None
        self._outer = at
        self._watch_exit(at)
        self._control.postpone_state()
        if self._next_epoch() is None:
            return
        self._is_unread = True
        self._lacks_state = not installs
        if not (installs or isinstance(at.loop, ast.While)):
            return
        before = Snapshot(self._training.objects)
        self._control.install_state(is_final=False)
        if not self.outer_name:  # the state is from the end of the loop, and not from a request for a batch
            self._control.install_state(is_final=True)
        elif not installs:  # the loop's first lines may count the epoch again, and then leave the loop
            changed = before.changes()
            before.restore(changed)
            if calls := calls_before_batches(at.loop, {path[1] for path in changed if len(path) == 2}):
                self._training.session.doubt(
                    f"a new or resumed worker runs `{'`, `'.join(calls)}` with the variables of the first epoch, so "
                    f"the results may differ: write the loop at line {at.loop.lineno} as `for epoch in range(...)`"
                )

    def _reach(self, frame: FrameType, loop: detection.Loop) -> None:
        at = Running(frame, loop)
        if not (name := self._known_entrance):
            if loop not in self._starts or self._starts[loop].at != at:
                self._starts[loop] = self._start_at(at, is_tentative=True)
        elif name in (at.name, _epoch_loop_entrance(at.name)):
            self._join(at, installs=isinstance(loop, ast.While) and name == at.name)
            if isinstance(loop, ast.While) and not (self._is_unread and self.outer_name):
                assert self._training is not None
                self._skipped = Snapshot(self._training.objects), self._weight_sums()
            if not self._is_unread or self.outer_name not in ("", at.name):
                jump_past(frame, loop)
            elif self.outer_name and isinstance(loop, ast.While):
                jump_into(frame, loop)

    def _weight_sums(self) -> list[str]:
        parameters = adapter_session(self._run).prepared.parameters
        return [repr(parameter.detach().sum().item()) for parameter in parameters]  # as text, NaN equals NaN

    def _check_repeated_lines(self) -> None:
        """Fail the job if code after a skipped `while` loop has changed a state that already had its effect."""
        skipped, self._skipped = self._skipped, None
        if skipped is None or not self._run.is_main:
            return
        before, sums = skipped
        changed = [path for path in before.changes() if path in before.table.entries]
        if names := listed(changed) or ("the weights" if sums != self._weight_sums() else ""):
            adapter_session(self._run).decisions.fail_at_end(
                f"the new main worker has changed {names} after the loop for the second time: call "
                f"accelerator.wait_for_everyone() directly after the `while` loop"
            )

    def _take(self, at: Running, found: range) -> Iterable[int]:
        """Return the resumable iterable that replaces the range `found` in a possible training loop."""
        may_begin = self._training is None and not self.positions.open
        first = None
        if may_begin and self._known_entrance == _range_loop_entrance(at.name):
            self._join(at)
        elif may_begin and not self._is_in_started_loop(at.frame) and detection.is_over_epochs(at.loop):
            first = found.start if found.step == 1 and found.start >= 0 else 0
            self._open(self._start_at(at), first + len(found), first)
        elif may_begin:
            self._starts[at.loop] = self._start_at(at, is_tentative=True)
        position = self.positions.enter(at, found)
        if first is not None:
            self._counting = position
            self._is_unread = True
        elif self._training is not None and self._training.session.has_ended and self.positions.has_trained(at.name):
            position.rest = range(0)
        return Sized(lambda: self._numbers(position, found, first or 0), found, lambda: self.positions.leave(position))

    def _is_in_started_loop(self, frame: FrameType) -> bool:
        loops = (start.at for loop, start in self._starts.items() if isinstance(loop, ast.While))
        return any(running.encloses(frame) and "next" in detection.names_in(running.loop) for running in loops)

    def _numbers(self, position: Position, found: range, first: int) -> Iterator[int]:
        expected = found.start
        try:
            while rest := self._rest_of(position, found, first):
                if rest[0] != expected:
                    shift_readers(sys._getframe(), (rest[0] - expected) // found.step)
                    self._enter_midway(position.at)
                position.rest = rest[1:]
                expected = rest[0] + found.step
                yield rest[0]
        except GeneratorExit:
            frame = position.at.frame
            is_on_purpose = dis.opname[frame.f_code.co_code[frame.f_lasti]] in LEAVES_LOOP
        else:
            is_on_purpose = True
        # Not in the handler, because orch does not end training while an exception is being handled.
        self._leave(position, is_on_purpose=is_on_purpose)

    def _enter_midway(self, at: Running) -> None:
        """Restore the script's variables on entering an inner loop midway, without waiting for its first batch.

        A statement such as ``total += f(next(batches))`` reads a variable before it requests the batch.
        """
        if self._training is not None and self._is_unread and not self.are_counted and at != self._outer:
            self._training.objects.scopes |= scopes_of(at.frame)
            self._training.state.load_again()

    def _rest_of(self, position: Position, found: range, first: int) -> range:
        if position is not self._counting:
            return position.rest
        self._close_pass()
        if (epoch := self._next_epoch()) is None:
            return range(0)
        if epoch < first:
            departure = f"begins with epoch {first} instead of {epoch}"
            adapter_session(self._run).refuse_double_resume(departure)
            adapter_session(self._run).refuse(
                f"the script's loop {departure}, where the job continues. orch skips the finished epochs itself: let "
                f"the loop begin where it did at the job's start, or start a new job"
            )
        return found[epoch - first :]

    # ---------------------------------------------------------------- passes over the training data

    def begin_pass(self, frame: FrameType, reader: Reader) -> bool:
        """Start the job's epoch when the script at `frame` begins to read data. Return False if training is over."""
        is_unread = self._is_unread
        self._is_unread = False
        self._skipped = None
        if self._counting is not None and (reader.is_for or not is_unread):
            self._watch.end()
            return True
        ranges = {position.at.loop for position in self.positions.open}
        unsupported_accelerate.check_outer_loops([loop for loop in reader.around if loop not in ranges])
        if self._counting is not None:  # the supposed loop over epochs counts steps
            self._outer = self._counting.at
            self._counting = None
            self._control.renumber_epochs(ENDLESS)
            if not self.outer_name:  # no state has arrived
                self.other_loops.begin(0, self.other_loops.counted)
            self._control.decide_entrance(_range_loop_entrance(self._outer.name))
        elif self._training is None:
            self._open(self._first_start(frame, reader))
        elif self._lacks_state:  # the order of the data depends on it
            self._lacks_state = False
            self._training.state.begin_loop()
            self._control.install_state(is_final=False)
        if is_unread or self._next_epoch() is not None:
            return True
        self._empty_loops += 1
        asks_for_ever = self._empty_loops > 1 or not reader.is_for
        if asks_for_ever or adapter_session(self._run).is_stopped:  # or it would end an epoch without batches
            self.leave_script()
        return False

    def _first_start(self, frame: FrameType, reader: Reader) -> Start:
        """Return the snapshot at the start of training, and record the loop at which later workers can join, if any."""
        assert reader.loop is not None
        outer = next((running for running in reader.running if running.loop in self._starts), reader.running[-1])
        if isinstance(outer.loop, ast.While):
            name = _epoch_loop_entrance(outer.name) if reader.is_for else outer.name
            name = name if outer.loop in self._starts else ""
        elif outer.loop in self._starts:
            name = _range_loop_entrance(outer.name)
        else:
            name = outer.name if reader.is_for and len(reader.running) == 1 else ""
        if self._run.step and self._control.entrance is None:  # the checkpoint is from a release up to 0.1.2
            name = ""
        if not name or self._control.decide_entrance(name) != name:
            return self._start_at(Running(frame, reader.loop))
        self._outer = outer
        self._watch_exit(outer)
        return self._starts.get(outer.loop) or self._start_at(outer)

    def note_request(self, frame: FrameType) -> None:
        """Record the loops in which the script asks for a batch at `frame`."""
        if self._outer is not None and not self._outer.encloses(frame):  # a later phase of the training
            reader = detection.reader_of(frame)
            ranges = {position.at.loop for position in self.positions.open}
            unsupported_accelerate.check_outer_loops([loop for loop in reader.around if loop not in ranges])
            self._outer = next((running for running in reader.running if running.frame is self._outer.frame), None)
        self.outer_name = "unknown" if self._outer is None else self._outer.name
        self.positions.note_request()

    def count_other_loop(self, persistent: int | None, *, shuffles: bool) -> None:
        """Count a loop over a non-training loader, unless the newly loaded state has already counted it."""
        if not (self._is_unread and self.outer_name):
            self.other_loops.count(persistent, shuffles=shuffles)

    # ---------------------------------------------------------------- leaving the loops

    def _leave(self, position: Position, *, is_on_purpose: bool) -> None:
        """Handle the end of a loop over a range. Unless `is_on_purpose`, an exception may have ended it."""
        self.positions.leave(position)
        if self._training is None or self._epochs is None:
            self._starts.pop(position.at.loop, None)
        elif position is self._counting:
            self.has_ended = True
            self._watch.end()
            if is_on_purpose:
                self._close_pass()
            if self._training.session.is_training and not self._training.is_in_pass:
                self._training.state.hold()  # a worker that joins now runs the code after the loop itself
            self._epochs.close()
            if is_on_purpose:
                self._run.log()  # waits for the other workers and for the last checkpoint, before the script can fail
        elif is_on_purpose and position.at == self._outer and not detection.trains_after(position.at):
            self.end()

    def _watch_exit(self, outer: Running) -> None:
        """End training at the first line after a `while` loop, so that later lines cannot change the job's state."""
        if isinstance(outer.loop, ast.While):
            self._exit = LineEvents(detection.lines_after_training(outer), (), lambda _: self.end_if_left())
            self._exit.install()
            self._exit.start()

    def _has_left(self) -> bool:
        """Return whether the script has left its step loop, judging by the call stack."""
        outer = self._outer
        if outer is None or threading.current_thread() != threading.main_thread():
            return False
        return not (outer.encloses(sys._getframe()) or sys.exception() or detection.trains_after(outer))

    def end_if_left(self) -> None:
        """End training if the script has left its loop over steps."""
        if not self.has_ended and self._has_left():
            self.end()

    def end(self) -> None:
        """End training with the present step, unless the script's own loop over epochs does that."""
        self._check_repeated_lines()
        if self._exit is not None:
            self._exit.uninstall()
        if self._epochs is None or self.are_counted or self.has_ended:
            return
        if self._is_unread and self.outer_name and not self.positions.has_trained(self.outer_name):
            raise LoopError(
                "a new or resumed worker has left the script's loop before the batch at which the job continues: count "
                "a step after taking its batch, not before"
            )
        self.has_ended = True
        self.outer_name = ""
        self._watch.end()
        with self._control.ending():
            self._close_pass()
        outer = self._outer
        if outer is not None and (isinstance(outer.loop, ast.While) or self.positions.has_trained(outer.name)):
            assert self._training is not None
            self._training.state.release()  # a later worker skips the whole loop, with its code after the last pass
        self._next_epoch()

    def leave_script(self) -> NoReturn:
        """Wait for the end of the job, and exit. Raises LoopError if the code after the loops has yet to run."""
        assert self._training is not None
        self._next_epoch()
        self.has_ended = True
        if not self._run.is_main:
            sys.exit(0)
        if self._training.is_stopped:
            raise LoopError(
                "the script does not leave its loop when the batches end, so the code after it cannot run before "
                "training is complete: `orch resume` continues, and `orch checkpoint export` has the present weights"
            )
        raise LoopError(
            "training has finished while the main worker was being replaced, and the new one cannot leave the script's "
            "loop without a batch, so the code after it has not run: `orch checkpoint export` has the final weights"
        )


def _epoch_loop_entrance(name: str) -> str:
    """Return the join point name for a `while` loop over epochs.

    A worker that joins there runs the loop's first lines with its own variables.
    """
    return f"{name} around passes"


def _range_loop_entrance(name: str) -> str:
    """Return the join point name for a loop over a range. A worker joins there after computing the range's bounds."""
    return f"{name} in range"
