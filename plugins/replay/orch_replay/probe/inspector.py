"""The inspection of one step: rehearsals of its passes before the real ones, and the tracing of its update."""

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.ids import Shard
from orch_replay.messages import BadUpdate, Cause, Inspection, Message, Origin, PassResult, Phase, StepValues
from orch_replay.probe import culprit_search
from orch_replay.probe.culprit_search import Trial
from orch_replay.probe.debugger import Debugger
from orch_replay.probe.non_finite import PARAMETER, SAMPLES, NonFiniteTracer, OnOrigin, severity
from orch_runtime.api.replay import Losses, RehearsedPasses, ReplaySession, tensors_in, wrap_backward

OPERANDS = "`operands` has its arguments"


class Inspector:
    """The `PassObserver` that measures each shard of a step, and looks for the cause of what stands out."""

    def __init__(self, session: ReplaySession, send: Callable[[Message], None], debugger: Debugger | None) -> None:
        self._session = session
        self._prepared = session.prepared
        self._send = send
        self._debugger = debugger
        self._tracing = ExitStack()
        self._tracer: NonFiniteTracer | None = None
        self._is_traced = True  # the next pass
        self._on_origin: OnOrigin = lambda *_: None
        self._before_backward: Callable[[], None] = lambda: None
        self._losses: list[tuple[float, Origin | None]] = []  # of the backward calls in the current pass
        self._result = PassResult(0, (), None, None)  # of the last pass
        self._data: Any = None  # of the last pass that has loaded any
        self._loads = 0
        self._finite_weights: list[tuple[str, Tensor]] = []
        self._has_non_finite_pass = False
        wrap_backward(self._backward)
        _set_compiling(False)  # a compiled region would hide its operations

    # ---------------------------------------------------------------- the passes

    def rehearse(self, passes: RehearsedPasses) -> Generator[Shard]:
        """Yield the shards of all rehearsals, and report what they have shown."""
        results = []
        for shard in passes.batch.shards:
            yield from passes.rehearse(shard)
            results.append(replace(self._result, in_stream=passes.batch.in_stream(self._result.samples)))
        by_shard = {result.shard: result for result in results}
        causes = []
        suspects = [one for one in culprit_search.suspects(results) if self._may_be_samples(by_shard[one.shard])]
        for suspect in suspects:
            causes.append(cause := (yield from self._explain(passes, suspect, by_shard[suspect.shard])))
            if not cause.samples:
                break
        causes = [one for one in causes if one.samples or one.usual is not None or not math.isfinite(one.value)]
        self._send(Inspection(tuple(results), tuple(causes), self._prepared.loss_scale))
        damaged = [result for result in results if result.counts and result.non_finite is not None]
        self._has_non_finite_pass = bool(damaged)
        if self._debugger is not None and (damaged or causes):
            yield from self._debug(passes, damaged[0] if damaged else by_shard[causes[0].shard], self._debugger)
        wrap_backward(lambda losses, run: run(losses))
        _set_compiling(True)

    def _may_be_samples(self, result: PassResult) -> bool:
        """Return False if the pass has suffered from damaged weights, or from an overflow that a GradScaler expects."""
        if (origin := result.non_finite) is None:
            return True
        is_overflow = origin.phase == "backward" and self._prepared.loss_scale > 1
        return not (is_overflow or (origin.input or "").startswith(PARAMETER))

    def _explain(self, passes: RehearsedPasses, suspect: Cause, result: PassResult) -> Generator[Shard, None, Cause]:
        def compute(trial: Trial) -> Generator[Shard, None, float]:
            yield from passes.rehearse(Shard(result.shard), trial)
            value = culprit_search.value_of(self._result, suspect.measure)
            return value if value is not None and self._result.counts else 0.0

        loads = self._loads
        count = len(result.samples)
        self._is_traced = result.loss is None
        yield from passes.rehearse(Shard(result.shard))
        if self._loads == loads:  # the script's loop cannot run its body again
            positions = _non_finite_rows(self._data, count)
            without = None
        else:
            positions, without = yield from culprit_search.search(suspect, count, compute)
        samples = tuple(result.samples[position] for position in positions)
        return replace(suspect, samples=samples, without=without, in_stream=passes.batch.in_stream(samples) or None)

    def _debug(self, passes: RehearsedPasses, result: PassResult, debugger: Debugger) -> Generator[Shard]:
        """Repeat a pass, and stop at the origin of its non-finite values, or else before its backward pass."""
        where = f"step {passes.step}, shard {result.shard}"

        def stop_at(origin: Origin, is_placed: bool, operands: Sequence[Any]) -> None:
            if origin == result.non_finite:
                debugger.stop(f"{where}: {origin.operation} has given {origin.value}; {OPERANDS}", operands=operands)

        self._is_traced = True
        self._on_origin = stop_at
        if result.non_finite is None:
            self._before_backward = partial(debugger.stop, f"{where}: before its backward pass")
        yield from passes.rehearse(Shard(result.shard))
        debugger.stop(f"{where}: after its pass")

    def pass_begins(self, data: Any) -> None:
        self._data = data
        self._loads = self._loads + 1
        if self._is_traced:
            self._trace("forward", [(SAMPLES, tensor) for tensor in tensors_in([data])])

    def _trace(self, phase: Phase, inputs: Sequence[tuple[str, Tensor]]) -> None:
        prepared = self._prepared
        known = [(f"buffer {buffer.name}", buffer.tensor) for buffer in prepared.buffers]
        known += [(f"{PARAMETER}{name}", one) for name, one in zip(prepared.names, prepared.parameters, strict=True)]
        modules = {module: name for name, module in reversed(prepared.modules)}
        self._tracer = self._tracing.enter_context(NonFiniteTracer(modules, [*known, *inputs], phase, self._on_origin))

    def _backward(self, losses: Losses, run: Callable[[Losses], None]) -> None:
        self._before_backward()
        for loss in tensors_in([losses]):
            origin = None if self._tracer is None else self._tracer.origin_of([loss])
            self._losses.append((float(loss.detach()) if loss.numel() == 1 else math.nan if origin else 0.0, origin))
        run(losses)

    def pass_ends(self, shard: Shard, samples: Sequence[Any], loss: float | None, *, counts: bool) -> None:
        self._tracing.close()
        tracer = self._tracer
        losses = self._losses
        self._tracer = None
        self._losses = []
        gradients = [parameter.grad for parameter in self._prepared.parameters if parameter.grad is not None]
        scale = self._prepared.loss_scale
        if loss is None and losses:
            loss = sum(value for value, _ in losses) / scale
        origin = next((origin for _, origin in losses if origin is not None), None)
        if tracer is not None and origin is None:
            origin = tracer.origin_of(gradients) if losses else tracer.first_accident
        norm = math.hypot(*map(_norm, gradients)) / scale if gradients else None
        self._result = PassResult(shard, tuple(samples), loss, norm, origin, counts)

    # ---------------------------------------------------------------- the update

    def step_applied(self, step: int, means: dict[str, float]) -> None:
        """Report the step's means, and trace the post-backward code unless the passes have explained a NaN already."""
        self._send(StepValues(step, means, is_traced=True))
        if self._has_non_finite_pass:
            return
        prepared = self._prepared
        named = [*zip(prepared.names, prepared.parameters, strict=True)]
        self._finite_weights = [(name, one) for name, one in named if one.requires_grad and not severity(one)]
        inputs = [(f"the gradient of {name}", one.grad) for name, one in named if one.grad is not None]
        for optimizer in prepared.optimizers:
            inputs += [("the optimizer's state", tensor) for tensor in tensors_in(optimizer.state.values())]
        self._on_origin = self._stop_in_update
        _set_compiling(False)
        self._trace("update", inputs)

    def _stop_in_update(self, origin: Origin, is_placed: bool, operands: Sequence[Any]) -> None:
        if self._debugger is not None and not is_placed:
            why = f"after the backward pass, {origin.operation} has given {origin.value}; {OPERANDS}"
            self._debugger.stop(why, operands=operands)

    def update_ended(self) -> None:
        """Report a weight that the post-backward code has made non-finite."""
        self._tracing.close()
        damaged = {name: weight for name, weight in self._finite_weights if severity(weight)}
        if damaged and self._tracer is not None:
            self._send(BadUpdate(next(iter(damaged)), self._tracer.origin_of([*damaged.values()])))
        if self._debugger is not None:
            self._debugger.stop("nothing in this step stands out; this is its end")


def _norm(gradient: Tensor) -> float:
    """Return a gradient's norm, also if its square exceeds the range of its dtype."""
    values = (gradient.coalesce().values() if gradient.is_sparse else gradient).detach().abs().float()
    largest = float(values.max()) if values.numel() else 0.0
    return largest * float(torch.linalg.vector_norm(values / largest)) if 0 < largest < math.inf else largest


def _non_finite_rows(data: Any, count: int) -> list[int]:
    """Return the positions of the samples that contain NaN or positive infinity, in a batch of `count` samples."""
    rows = [one.reshape(count, -1) for one in tensors_in([data]) if one.shape[:1] == (count,) and severity(one)]
    return sorted({row for one in rows for row in (one.isnan() | one.isposinf()).any(1).nonzero().view(-1).tolist()})


def _set_compiling(is_on: bool) -> None:
    torch.compiler.set_stance("default" if is_on else "force_eager")
