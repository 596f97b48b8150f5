"""The three things that a replay is for: inspecting a step, verifying steps, and listing their samples."""

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Any, Literal

from orch_check.api import SHARED
from orch_core.contracts.cursor import Cursor
from orch_replay import legs
from orch_replay.comparison import Comparison
from orch_replay.job_record import JobRecord
from orch_replay.legs import Leg
from orch_replay.messages import BadUpdate, Ended, Inspection, Message, Orders, StepSamples, StepValues, StoredState
from orch_replay.sandboxed_leg import LegProcess

Verdict = Literal["equal", "close", "different", "incomplete"]
Progress = Callable[[int, range], None]  # the number of the next step, and all steps that are repeated


@dataclass(slots=True)
class Result:
    """Everything that a replay has found about the `wanted` steps."""

    wanted: range
    comparison: Comparison
    start: StoredState | None = None
    inspection: Inspection | None = None
    bad_update: BadUpdate | None = None
    samples: list[StepSamples] = field(default_factory=list)
    failure: Ended | None = None
    notes: list[str] = field(default_factory=list)

    @property
    def verdict(self) -> Verdict:
        """The outcome of ``--verify``. Steps count as equal only if the state after the last one was compared."""
        comparison = self.comparison
        if comparison.difference is not None:
            return "different"
        if self.failure is not None or self.wanted.stop not in comparison.checkpoints:
            return "incomplete"
        return "close" if comparison.is_rounded else "equal"


class Replay:
    """The replays of one command. `scratch` is a folder for what they write."""

    def __init__(
        self, record: JobRecord, process: LegProcess, scratch: Path, progress: Progress, tolerance: float | None
    ) -> None:
        self._record = record
        self._process = process
        self._progress = progress
        self._tolerance = tolerance
        self._folders = (scratch / f"leg-{number}" for number in count())

    def inspect(self, step: int) -> Result:
        """Repeat the steps up to `step`, and examine its passes."""
        planned = legs.plan(self._record, step, step + 1)
        result = self._new_result(range(step, step + 1), planned)
        self._follow(result, planned, inspects=True)
        if result.inspection is not None and result.failure is not None:  # as when the guard stops the job here
            result.notes.append(f"After the passes of this step, {result.failure.error}")
            result.failure = None
        return result

    def verify(self, steps: range) -> Result:
        """Repeat the steps between the checkpoints around `steps`, until something differs."""
        record = self._record
        stop = min((step for step in record.checkpoints if step >= steps.stop), default=max(record.steps, steps.stop))
        planned = legs.plan(record, steps.start, stop)
        result = self._new_result(range(planned[0].first, stop), planned)
        self._follow(result, planned, verifies=True)
        return result

    def list_samples(self, steps: range) -> Result:
        """Find the samples of `steps`: by prediction where a checkpoint confirms it, and otherwise by training."""
        result = self._new_result(steps, legs.plan(self._record, steps.start, steps.stop))
        while (first := steps.start + len(result.samples)) < steps.stop:
            if predicted := self._predict(first, steps.stop):
                result.samples += predicted
                continue
            stop = min([steps.stop, *(one.first for one in self._record.stretches if one.first > first)])
            self._follow(result, legs.plan(self._record, first, stop), lists_from=first)
            if result.failure is not None or len(result.samples) != stop - steps.start:
                result.failure = result.failure or Ended("the script has not read one batch in each step")
                break
        return result

    def _predict(self, first: int, stop: int) -> list[StepSamples]:
        """Return the samples of some steps from `first` on without computing them; none if that is not possible."""
        record = self._record
        end = min((one.first for one in record.stretches if one.first > first), default=record.steps)
        later = sorted(step for step in record.checkpoints if first < step <= end)
        if not later:
            return []
        witness = record.checkpoints[next((step for step in later if step >= stop), later[-1])]
        header = witness.manifest["header"]
        planned = legs.plan(record, first, witness.state.step)
        if header["irregular"] or header.get("stream") or len(planned) > 1:
            return []
        cursor = tuple(Cursor.of(header["cursor"]).row)
        *found, last = self._messages(planned, lists_from=first, witness=cursor)
        if isinstance(last, Ended) and last.error:
            return []
        return [one for one in found if isinstance(one, StepSamples) and one.step < stop]

    def _new_result(self, wanted: range, planned: Sequence[Leg]) -> Result:
        record = self._record
        first = planned[0].first
        near = min((step for step in record.checkpoints if step > first), default=max(record.checkpoints, default=None))
        torch = None if near is None else record.checkpoints[near].manifest.get("torch")
        result = Result(wanted, Comparison(record.curves, first, self._tolerance, torch), planned[0].start)
        if any(leg.spec.code is None for leg in planned):
            result.notes.append("This job ran without pinning its code: the present files ran.")
        return result

    def _follow(self, result: Result, planned: Sequence[Leg], *, verifies: bool = False, **orders: Any) -> None:
        """Run the legs, and collect their messages in `result`. Where kernels vary, confirm a difference."""
        first: list[Message] = []
        comparison = result.comparison
        steps = range(planned[0].first, planned[-1].stop)
        self._progress(steps.start, steps)
        with closing(self._messages(planned, verifies=verifies, **orders)) as messages:
            for message in messages:
                comparison.add(message)
                if comparison.is_noisy:
                    first.append(message)
                match message:
                    case StepValues() if result.inspection is None:
                        self._progress(message.step + 1, steps)
                    case Inspection():
                        result.inspection = message
                    case BadUpdate():
                        result.bad_update = message
                    case StepSamples():
                        result.samples.append(message)
                    case Ended():
                        result.failure = message if message.error else None
                if verifies and comparison.difference is not None and not comparison.is_noisy:
                    return
        if first and comparison.difference is not None and self._process.debugs_on is None:
            result.comparison = comparison.confirmed(first, self._repeat(planned, steps, verifies=verifies))

    def _repeat(self, planned: Sequence[Leg], steps: range, *, verifies: bool) -> list[Message]:
        """Run the legs again, and return their messages."""
        found = []
        with closing(self._messages(planned, verifies=verifies)) as messages:
            for message in messages:
                found.append(message)
                if isinstance(message, StepValues):
                    self._progress(message.step + 1, steps)
        return found

    def _messages(
        self, planned: Sequence[Leg], *, verifies: bool = False, inspects: bool = False, **more: Any
    ) -> Generator[Message]:
        """Run the legs one after the other, until one fails, and yield their messages."""
        handed_over = None
        is_old = any("script_seeds" not in one.manifest for one in self._record.checkpoints.values())
        for leg, following in zip(planned, [*planned[1:], None], strict=True):
            folder = next(self._folders)
            start = handed_over if leg.needs_hand_over else leg.start
            orders = Orders(leg.spec, leg.started_at, leg.first, leg.stop, start, ignores_script_seeds=is_old, **more)
            orders = replace(orders, inspects=inspects and following is None, job_is_running=self._record.is_running)
            if following is not None and following.needs_hand_over:
                orders = replace(orders, hand_over=str(folder / SHARED / "state"))
            if verifies:
                inside = {step: one for step, one in self._record.checkpoints.items() if leg.first < step <= leg.stop}
                orders = replace(orders, compared={step: one.state for step, one in inside.items()})
            with closing(self._process.run(orders, leg.directory, folder)) as messages:
                for message in messages:
                    yield message
                    if isinstance(message, Ended):
                        if message.error:
                            return
                        handed_over = message.handed_over
