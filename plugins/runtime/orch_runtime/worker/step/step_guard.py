"""The handling of bad training steps, such as those with NaN gradients or a loss spike.

This module measures each step, asks a plugin (the guard) to judge it, and skips it or stops the job if needed.

::

    measure(gradients)      after each pass; the members exchange the measurements at the end of the step
    judge(results, ...)     before the step is applied; changes nothing, because the view may end first
    apply(ruling)           when the step is applied; carries out the decision of judge()
    end_step()              after the script's optimizer code

The decision depends only on what the members have exchanged, and on notes about past steps (:class:`GuardRecord`) that
are part of the training state. So all members and joiners decide alike. Damaged weights in one worker look like a bad
sample. Before the members blame a sample, they therefore exchange hashes of their states, and add them to the step's
results.

A non-finite gradient is not a fault in itself, because the script may skip `optimizer.step()`. The step is only noted
as the *suspect*. Until an optimizer has stepped, the weights are then checked for NaN and infinity after every step. No
checkpoint begins during that time, because it could contain the bad gradient. Without a suspect, the weights are
checked only every ``--check-every`` steps and at the end of training.
"""

import logging
import math
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Any, NoReturn

import msgspec
import torch
from msgspec import structs
from torch import Tensor

from orch_core import plugins
from orch_core.contracts.errors import BadStep, PluginError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.guard import (
    Action,
    Finding,
    Guard,
    ShardReport,
    StepReport,
    Verdict,
    merge_steps,
    parse_steps,
)
from orch_core.contracts.ids import GlobalStep, Shard, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.tensors.device_copies import HostCopy
from orch_runtime.dataplane.tensors.plain_mode import in_plain_mode
from orch_runtime.worker.process.settings import SOLO_NAME
from orch_runtime.worker.state.history import GuardRecord
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.step.gradient_norms import Norms, SmallGradients, sum_of_squares
from orch_runtime.worker.step.optimizer_hold import OptimizerHold
from orch_runtime.worker.step.stopwatch import LOSS
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.step.weight_check import WeightCheck
from orch_runtime.worker.view.control_bridge import ControlBridge

SQUARES = "|g|2"  # the squared gradient norm in a barrier
SCALED_SQUARES = "|g|2/scale2"  # the same with a GradScaler
FINDINGS_KEPT = 32  # for the next status
REPORTED_KEPT = 4  # steps whose preceding checkpoints are retained
SAMPLES_KEPT = 256  # in a finding
SUSPECT_STEPS = 256  # how long a gradient may wait in `.grad`, if no prepared optimizer steps

Measurement = Callable[[], Mapping[str, float]]
#: Returns the samples of a shard of the open step, and their description for a message.
Locate = Callable[[Shard], tuple[Sequence[Any], str]]

logger = logging.getLogger(__name__)


class Ruling(msgspec.Struct, frozen=True):
    """The outcome of checking a step for NaN or spikes, such as whether to skip it and what to report."""

    record: GuardRecord | None = None  # after the step; None if it stays as it is
    skips: bool = False
    drops_staged_state: bool = False  # the sync strategy's state stays as it was before the step
    is_suspect: bool = False
    finding: Finding | None = None
    report: StepReport | None = None


ORDINARY = Ruling()


class OpenedStep(msgspec.Struct, frozen=True):
    """Details of the current step, used to find the samples or the worker that caused a NaN or a loss spike."""

    locate: Locate
    workers: Sequence[WorkerId]  # the members of the barrier's view; empty if this worker was not in it
    states_differ: Callable[[], bool] = lambda: False  # compares the states now; all members must call it, or none


@dataclass(eq=False, repr=False)
class StepGuard:
    """The part of a worker that detects bad steps, such as those with NaN, and skips them or stops the job.

    A plugin, called the guard, decides which steps are bad. Without that plugin, this class only skips the steps that
    ``--skip-steps`` lists. Only the script's thread may use it.

    The callback `remember_error` stores an error, so that it is raised again if the script catches and ignores it.
    """

    _spec: JobSpec
    _bridge: ControlBridge
    _prepared: Prepared
    _state: TrainingState
    _gradients: GradientCollection
    _remember_error: Callable[[Any], Any]

    def __post_init__(self) -> None:
        self._listed = parse_steps(self._spec.skip_steps)
        self._guard = guard = plugins.installed().make_guard(self._spec.guard, self._spec.guard_options)
        self._weights = WeightCheck(self._prepared) if guard is not None and guard.stops_on_non_finite_weights else None
        self._hold = OptimizerHold(self._prepared)
        self._small = SmallGradients(self._prepared.parameters)
        self._findings: tuple[Finding, ...] = ()
        self._is_in_step = False  # a step has been applied here, and its post-backward code has not ended
        self.is_skipped = False  # the guard has skipped the current step
        # An estimated norm must not end a job.
        self.accepts_estimates = self._spec.guard_options.get("spikes") != "stop"
        self.report: StepReport | None = None  # of the last applied step, if the plugin has judged it
        self.spent_s = 0.0  # the script thread's time in this object so far

    @property
    def holds_checkpoints(self) -> bool:
        """Whether checkpoints are postponed because of a non-finite gradient. All members have the same value."""
        return self._weights is not None and self._state.history.guard.suspect is not None

    # ---------------------------------------------------------------- after a pass

    def measure(self, gradients: Sequence[Tensor | None], summed: int = 1) -> Measurement | None:
        """Start to compute the norm and other statistics of a pass's gradients, for the plugin that detects bad steps.

        Returns a function that reads the results, or None if the job has no such plugin.

        `summed` is the number of micro-batches that are accumulated in `gradients`. The norm is divided by it.
        """
        if self._guard is None:
            return None
        began = time.perf_counter()
        norms, scale, plugin_values = self._start_measuring(self._guard, gradients)
        self.spent_s += time.perf_counter() - began

        def read() -> Mapping[str, float]:
            began = time.perf_counter()
            values = {name: float(copy.read()[0]) for name, copy in plugin_values.items()}
            if scale is None:
                values[SQUARES] = sum_of_squares(norms.read()) / summed**2
            else:
                factor = scale.read()[0] or math.nan  # a scale that has fallen to 0 counts as an overflow
                values[SCALED_SQUARES] = sum_of_squares(norm / factor for norm in norms.read()) / summed**2
            self.spent_s += time.perf_counter() - began
            return values

        return read

    @in_plain_mode
    def _start_measuring(
        self, guard: Guard, gradients: Sequence[Tensor | None]
    ) -> tuple[Norms, HostCopy | None, dict[str, HostCopy]]:
        present = self._small.joined(gradients)
        scaler = self._prepared.scaler
        scale = None
        plugin_values = {}
        if scaler is not None and present:
            scale = HostCopy(scaler.scale(torch.ones((), device=present[0].device)))  # get_scale() would wait
        if type(guard).measure is not Guard.measure:
            named = {
                name: gradient
                for name, gradient in zip(self._prepared.names, gradients, strict=True)
                if gradient is not None
            }
            plugin_values = {
                name: HostCopy(torch.as_tensor(value).clone()) for name, value in guard.measure(named).items()
            }
        return Norms(present), scale, plugin_values

    # ---------------------------------------------------------------- before the step is applied

    def judge(self, results: Decision, opened: OpenedStep) -> Ruling:
        """Check the current training step for problems such as NaN or a loss spike, and decide whether to skip it.

        Return the decision without carrying it out. Raises BadStep if the job must stop.
        """
        began = time.perf_counter()
        step = self._state.global_step
        if listed := [bounds for bounds in self._listed if bounds[0] <= step <= bounds[1]]:
            ruling = self._skip_listed(step, listed[0])
        elif self._guard is None or results.difference is not None:  # differing states explain any measurement
            ruling = ORDINARY
        else:
            ruling = self._ask(self._guard, step, results, opened)
        self.spent_s += time.perf_counter() - began
        return ruling

    def _skip_listed(self, step: GlobalStep, listed: tuple[int, int]) -> Ruling:
        record = self._state.history.guard
        finding = None
        if step in (listed[0], self._state.resumed_at):
            steps = f"step {step} is" if step == listed[1] else f"steps {step}-{listed[1]} are"
            finding = Finding(EventKind.SKIPPED, step, f"{steps} skipped, as --skip-steps asks")
        record = structs.replace(record, skipped=merge_steps((*record.skipped, (step, step))))
        return Ruling(record, skips=True, drops_staged_state=True, finding=finding)

    def _ask(self, guard: Guard, step: GlobalStep, results: Decision, opened: OpenedStep) -> Ruling:
        record = self._state.history.guard
        report = _report(step, self._state.cursor.size, results)
        non_finite = next((shard for shard in report.shards if not shard.is_finite), None)
        if non_finite is not None and opened.states_differ():
            return ORDINARY
        if non_finite is not None and self._weights is not None and (name := self._weights.find(averages=False)):
            self._stop_for_weight(name, GlobalStep(max(0, step - 1)))  # the samples are not to blame
        verdict, history = self._verdict(guard, report, record)
        if verdict is not None and opened.states_differ():
            return ORDINARY
        record = structs.replace(record, guard=self._spec.guard, history=history)
        finding = None
        skips = verdict is not None and verdict.action == Action.SKIP
        if verdict is not None:
            kind = EventKind.SKIPPED if skips else EventKind.SPIKE if non_finite is None else EventKind.NON_FINITE
            finding = _finding(kind, step, verdict.reason, verdict.shard, results, opened)
            remedy = verdict.remedy or ("--skip-steps", str(step))
            if verdict.action == Action.STOP:
                self._stop(finding, "the guard stops the job", remedy)
            if skips and record.skipped_in_a_row >= guard.max_skips:
                self._stop(finding, f"the guard may not skip more than {guard.max_skips} steps in a row", remedy)
            record = structs.replace(record, reported=(*record.reported, step)[-REPORTED_KEPT:])
        if skips:
            skipped = merge_steps((*record.skipped, (step, step)))
            record = structs.replace(record, skipped=skipped, skipped_in_a_row=record.skipped_in_a_row + 1)
            return Ruling(record, skips=True, drops_staged_state=True, finding=finding, report=report)
        if record.skipped_in_a_row:
            record = structs.replace(record, skipped_in_a_row=0)
        if self._weights is None:
            return Ruling(record, finding=finding, report=report)
        if non_finite is not None and record.suspect is None:
            suspect = _finding(EventKind.NON_FINITE, step, non_finite.why_not_finite, non_finite.shard, results, opened)
            record = structs.replace(record, suspect=suspect)
        is_suspect = non_finite is not None
        overflows = any(shard.gradient_norm is None for shard in report.shards)
        return Ruling(
            record, drops_staged_state=is_suspect or overflows, is_suspect=is_suspect, finding=finding, report=report
        )

    def _verdict(self, guard: Guard, report: StepReport, record: GuardRecord) -> tuple[Verdict | None, bytes]:
        """Ask the plugin `guard` whether the step that `report` describes is bad.

        The plugin keeps notes on past steps, which are stored in `record`. It updates a copy of them, so `record` does
        not change. Returns the plugin's verdict and the updated notes in encoded form.
        """
        is_same_guard = record.history and record.guard == self._spec.guard  # a resumed job may have another guard
        history = msgspec.msgpack.decode(record.history) if is_same_guard else {}
        verdict: object = guard.judge(report, history)
        if not (verdict is None or (isinstance(verdict, Verdict) and verdict.action in tuple(Action))):
            raise PluginError(f"guard {self._spec.guard!r} has returned {verdict!r}: return a Verdict or None")
        if verdict is not None and verdict.shard not in (None, *(shard.shard for shard in report.shards)):
            raise PluginError(f"guard {self._spec.guard!r} has named shard {verdict.shard!r}, which is not in the step")
        try:
            return verdict, msgspec.msgpack.encode(history)
        except (TypeError, OverflowError) as error:
            why = f"the history of guard {self._spec.guard!r} cannot be stored ({error})"
            raise PluginError(f"{why}: keep it to numbers, strings, lists and dicts") from error

    # ---------------------------------------------------------------- when it is applied

    def apply(self, ruling: Ruling) -> None:
        """Carry out `ruling`, the decision whether to skip a training step because of a problem such as a NaN.

        Any problem is also reported to the leader. Call this after the step's gradients and buffers have been written
        to the model.
        """
        began = time.perf_counter()
        state = self._state
        self._is_in_step = True
        self.is_skipped = ruling.skips
        self.report = ruling.report
        if ruling.record is not None:
            state.history.guard = ruling.record
        if ruling.skips:
            self._hold.begin(self._gradients.left)
        if ruling.skips or (ruling.is_suspect and self._weights is not None and self._weights.find(parameters=False)):
            state.reducer.restore_buffers(self._prepared.buffer_tensors(), self._prepared.put_buffer)
        if (finding := ruling.finding) is not None:
            outcome = ". The step is skipped" if ruling.skips and ruling.report is not None else ""
            finding = replace(finding, text=f"{finding.text}{outcome}{self._replay_hint(finding)}")
            self._findings = (*self._findings, finding)[-FINDINGS_KEPT:]
            self._bridge.tell_now(findings=self._findings)
        self.spent_s += time.perf_counter() - began

    def end_step(self) -> None:
        """Finish a step after the script's optimizer code. Raises BadStep if a check finds non-finite weights.

        This also removes the hooks that block the optimizers in a skipped step.
        """
        if not self._is_in_step:
            return
        began = time.perf_counter()
        history = self._state.history
        steps = self._state.global_step
        if self.is_skipped:
            self._hold.end()
        self._is_in_step = self.is_skipped = False
        suspect = history.guard.suspect
        if suspect is not None or steps % self._spec.check_every == 0:
            self._check_weights()
        if suspect is not None and (self._gradients.stepped or steps - suspect.step > SUSPECT_STEPS):
            history.guard = structs.replace(history.guard, suspect=None)
        self.spent_s += time.perf_counter() - began

    def end_training(self) -> None:
        """Raise BadStep if training would end with weights that are not finite."""
        self.end_step()
        self._check_weights()
        logger.info("event=guard-time spent_s=%.6f steps=%d", self.spent_s, self._state.global_step)

    # ---------------------------------------------------------------- stopping

    def _check_weights(self) -> None:
        if self._weights is not None and (name := self._weights.find()):
            self._stop_for_weight(name, GlobalStep(max(0, self._state.global_step - 1)))

    def _stop_for_weight(self, name: str, after: GlobalStep) -> NoReturn:
        assert self._guard is not None
        if (suspect := self._state.history.guard.suspect) is not None:
            remedy = self._guard.non_finite_remedy or ("--skip-steps", str(suspect.step))
            self._stop(suspect, f"{name} is not finite any more", remedy)
        raise self._remember_error(
            BadStep(
                f"{name} is not finite after step {after}, although the losses and gradients were: check the learning "
                f"rate, the optimizer's eps and the weights' dtype",
                after,
            )
        )

    def _stop(self, finding: Finding, why: str, remedy: tuple[str, ...]) -> NoReturn:
        text = f"{why}: {finding.text}{self._replay_hint(finding)}"
        raise self._remember_error(BadStep(text, finding.step, finding.shard, finding.samples, remedy))

    def _replay_hint(self, finding: Finding) -> str:
        if finding.shard is None or self._spec.name == SOLO_NAME:
            return ""
        return f". To find the sample: {shlex.join(['orch', 'replay', str(finding.step), '--job', self._spec.name])}"


def _report(step: GlobalStep, size: int, results: Decision) -> StepReport:
    """Collect each shard's loss and gradient norm for the plugin that detects bad steps.

    Their order does not depend on which member has computed which shard.
    """
    rows = [
        (shard, share, part.logged.get(shard, {}), part.measured.get(shard, {}))
        for part in results.parts
        for shard in part.shards
        if (share := part.shares.get(shard, 1.0))
    ]
    rows.sort()
    total = sum([share for _, share, _, _ in rows])
    shards = []
    for shard, share, logged, measured in rows:
        values = {**logged, **measured}
        squares = values.pop(SQUARES, 0.0)
        scaled = values.pop(SCALED_SQUARES, 0.0)
        loss = logged.get(LOSS)
        norm = math.sqrt(squares + scaled) if math.isfinite(scaled) else None
        if norm is None and loss is not None and math.isinf(loss):  # the scaled loss may have overflowed, too
            loss = None
        shards.append(ShardReport(shard, share / total, loss, norm, values))
    return StepReport(step, size, shards)


def _finding(
    kind: EventKind, step: GlobalStep, reason: str, number: int | None, results: Decision, opened: OpenedStep
) -> Finding:
    if number is None:
        return Finding(kind, step, f"in step {step} {reason}")
    shard = Shard(number)
    samples, described = opened.locate(shard)
    member = next(part.member for part in results.parts if shard in part.shards)
    return Finding(
        kind,
        step,
        f"in step {step} {reason}, because of shard {shard} with {described}",
        shard,
        tuple(int(sample) for sample in samples[:SAMPLES_KEPT] if isinstance(sample, Integral)),
        opened.workers[member] if opened.workers else None,
    )
