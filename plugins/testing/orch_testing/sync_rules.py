"""A tracer for a sync strategy's `reduce` that finds which rule it breaks, and in which line of the author's code.

Comparing results shows that something is wrong, but not what. So after each line of the author's code, the tracer
checks everything that `reduce` must not change: the strategy's attributes, its inputs and the global random generators.
Any change is blamed on that line. The tracer also detects calls of functions whose result differs between workers.
"""

import os
import pickle
import random
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard, Step
from orch_core.contracts.sync import Bucket, Comm, GradientSync
from orch_runtime.api.dataplane import GradientReducer, Layout, Request, Results
from orch_testing.violations import Broken, Line, is_of, raised_in

COMPARED_UP_TO = 1 << 12  # elements; for a larger tensor, only the version counter is compared
DEEPEST = 4  # levels of objects and collections in an attribute
#: The class attributes that a traced strategy keeps. With `is_mean`, reduce() would not be called.
FLAGS = ("lossy", "deterministic", "reads_grad_later", "whole_gradient")
OF_A_WORKER: Mapping[object, str] = {
    os.getpid: "os.getpid()",
    os.getppid: "os.getppid()",
    os.uname: "os.uname()",
    os.urandom: "os.urandom()",
    socket.gethostname: "socket.gethostname()",
    threading.get_ident: "threading.get_ident()",
    threading.get_native_id: "threading.get_native_id()",
}
CLOCKS: Mapping[object, str] = {  # measuring with them is fine, as long as no gradient depends on it
    time.time: "time.time()",
    time.time_ns: "time.time_ns()",
    time.monotonic: "time.monotonic()",
    time.perf_counter: "time.perf_counter()",
}
GENERATORS: Mapping[str, Callable[[], object]] = {
    "torch's global generator": lambda: bytes(torch.get_rng_state().numpy()),
    "the global generator of random": random.getstate,
    "numpy's global generator": lambda: pickle.dumps(np.random.get_state()),
}
STATE_RULE = "keep state with comm.stage, so that it moves with its shard"
INPUT_RULE = "copy it first, because it is needed again if a worker dies"
RANDOM_RULE = "draw with generator=comm.rng(...), so that a shard gets the same numbers on any worker"
WORKER_RULE = "address shards, never workers"

#: The prefix of the reducer's errors about one shard: see `orch_runtime.dataplane.strategy.comm.Run.where`.
OF_A_SHARD = re.compile(r"strategy .*?, bucket (?P<bucket>\d+), shard (?P<shard>\d+), step \d+: (?P<it>it )?")

Gradients = Callable[[int, int], Sequence[Tensor | None]]  # (step, shard) -> one per parameter


class RuleBroken(AssertionError):
    """The error that the sync conformance suite raises, with the rule violations in `broken`."""

    def __init__(self, *broken: Broken) -> None:
        super().__init__("\n".join(map(str, broken)))
        self.broken = broken


@dataclass(slots=True)
class Observation:
    """The findings from tracing a strategy for a few steps."""

    broken: list[Broken] = field(default_factory=list)
    gradients: list[list[Tensor]] = field(default_factory=list)  # by step and bucket
    clocks: dict[str, Line] = field(default_factory=dict)  # clock function -> the first line that called it
    staged: Line | None = None  # the first line that staged per-shard state
    ended: dict[tuple[int, int], Line] = field(default_factory=dict)  # (bucket, shard) -> the last line that it ran

    @property
    def suspect(self) -> Line | None:
        """The line to blame if results differ for no known reason: one that read a clock, or else a `reduce`'s last
        line.
        """
        return next(iter([*self.clocks.values(), *self.ended.values()]), None)

    def note(self, sentence: str, line: Line | None) -> None:
        if all(line != known.line for known in self.broken):  # report each line only once
            self.broken.append(Broken(sentence, line))


def observe(
    make: Callable[[], GradientSync[Tensor]],
    parameters: Sequence[tuple[str, Tensor]],
    gradients: Gradients,
    *,
    shards: int,
    steps: int,
    bucket_bytes: int = 1 << 20,
    **flags: bool,
) -> Observation:
    """Trace a strategy for `steps` steps on one worker and return the findings.

    `flags` override the strategy's class attributes, such as `reads_grad_later`.
    """
    seen = Observation()
    strategy = _Observed(make(), seen, flags)
    layout = Layout.of(parameters, bucket_bytes)
    weights = [parameter for _, parameter in parameters]
    engine = GradientReducer(strategy, "tested", layout, seed=7, shards=shards, weights=weights)
    try:
        for step in range(steps):
            engine.open(Step(step))
            for shard in map(Shard, range(shards)):
                engine.contribute(shard, gradients(step, shard))
            results = engine.finish([[Shard(shard) for shard in range(shards)]], 0, keep=True)
            assert isinstance(results, Results)
            seen.gradients.append([gradient.clone() for gradient in results.gradients])
            engine.apply(results)
    except StrategyError as error:
        if not seen.broken:  # otherwise the error is a consequence of a known violation
            seen.broken.append(_explained(error, seen))
    return seen


def author_of(strategy: GradientSync[Tensor]) -> str:
    """Return the top-level package of a strategy's class, whose code counts as the author's."""
    return type(strategy).__module__.partition(".")[0]


def _explained(error: StrategyError, seen: Observation) -> Broken:
    """Convert a StrategyError into a violation, at the last line that ran for the bucket and shard that it names."""
    found = OF_A_SHARD.match(str(error))
    if found is None:
        return Broken(str(error), seen.suspect)
    subject = f"shard {found['shard']}" + (" " if found["it"] else ": ")
    return Broken(subject + str(error)[found.end() :], seen.ended.get((int(found["bucket"]), int(found["shard"]))))


class _Observed(GradientSync[Tensor]):
    """A proxy for a strategy that has the same flags and traces every call of `reduce`."""

    def __init__(self, strategy: GradientSync[Tensor], seen: Observation, flags: Mapping[str, bool]) -> None:
        self._strategy = strategy
        self._seen = seen
        vars(self).update({flag: getattr(strategy, flag) for flag in FLAGS} | dict(flags))

    async def reduce(self, bucket: Bucket[Tensor], comm: Comm[Tensor]) -> Tensor:
        watched = _Coroutine(self._strategy, self._seen, bucket, comm)
        return cast("Tensor", await watched)


class _Comm:
    """A proxy for a `Comm` that reports when state is read, and when per-shard state is staged."""

    def __init__(self, comm: Comm[Tensor], got: Callable[[str, Tensor], None], staged: Callable[[], None]) -> None:
        self._comm = comm
        self._got = got
        self._staged = staged

    def __getattr__(self, name: str) -> Any:
        return getattr(self._comm, name)

    def state(self, name: str, **more: Any) -> Tensor:
        value = self._comm.state(name, **more)
        self._got(f"comm.state({name!r})", value)
        return value

    def stage(self, name: str, value: Tensor, **more: Any) -> None:
        self._comm.stage(name, value, **more)
        if more.get("scope", "shard") == "shard":
            self._staged()


class _Coroutine:
    """An awaitable wrapper around one call of `reduce`, which traces the call while it runs but not while it is
    suspended.
    """

    def __init__(
        self, strategy: GradientSync[Tensor], seen: Observation, bucket: Bucket[Tensor], comm: Comm[Tensor]
    ) -> None:
        self._strategy = strategy
        self._author = author_of(strategy)
        self._seen = seen
        self._where = (bucket.index, int(comm.shard))
        self._inputs = [("bucket.grad", bucket.grad)]
        self._line: Line | None = None  # the author's line that is running
        self._before: dict[object, object] = {}
        self._running = strategy.reduce(bucket, cast("Comm[Tensor]", _Comm(comm, self._take, self._stage)))

    def __await__(self) -> Generator[Any, Any, Any]:
        result: Any = None
        try:
            while True:
                try:
                    request = self._go_on(result)
                except StopIteration as end:
                    return end.value
                if isinstance(request, Request) and isinstance(request.given, Tensor):
                    self._take("what it gave to a round", request.given)
                result = yield request
                for value in (result,) if isinstance(result, Tensor) else result:
                    self._take("a round's result", value)
        finally:
            self._running.close()

    def _take(self, what: str, value: Tensor) -> None:
        self._inputs.append((what, value))

    def _stage(self) -> None:
        self._seen.staged = self._seen.staged or self._line

    def _go_on(self, result: Any) -> Any:
        self._before = self._look()
        traced = sys.gettrace()
        profiled = sys.getprofile()
        sys.settrace(self._enter)
        sys.setprofile(self._call)
        try:
            return self._running.send(result)
        except StopIteration:
            raise
        except BaseException as error:
            self._line = raised_in(error.__traceback__, self._author) or self._line
            raise
        finally:
            sys.setprofile(profiled)
            sys.settrace(traced)
            self._compare()
            if self._line is not None:
                self._seen.ended[self._where] = self._line

    def _enter(self, frame: FrameType, event: str, _: object) -> Any:
        """Start line tracing when the strategy's own code is called or resumed (the `sys.settrace` hook)."""
        return self._step(frame, event, None) if is_of(frame, self._author) else None

    def _step(self, frame: FrameType, event: str, _: object) -> Any:
        """Report any change that `reduce` has made to its inputs, its state or the random number generators.

        This is the trace function of the strategy's own code. It also records which line runs next, so that a change is
        attributed to the line that made it.
        """
        self._compare()
        if event != "return":
            self._line = Line.of(frame)
        elif frame.f_back is not None and is_of(frame.f_back, self._author):
            self._line = Line.of(frame.f_back)
        return self._step

    def _call(self, frame: FrameType, event: str, called: object) -> None:
        """Record the author's calls of C functions that read a clock or identify the worker (the `sys.setprofile`
        hook).
        """
        if event != "c_call" or not is_of(frame, self._author):
            return
        if (name := OF_A_WORKER.get(called)) is not None:
            self._seen.note(
                f"reduce asks {name}, which every worker answers differently: {WORKER_RULE}", Line.of(frame)
            )
        elif (name := CLOCKS.get(called)) is not None:
            self._seen.clocks.setdefault(name, Line.of(frame))

    def _compare(self) -> None:
        before = self._before
        now = self._look()
        self._before = now
        for what in [what for what in {**before, **now} if before.get(what) != now.get(what)]:
            match what:
                case int():
                    if what in before:  # otherwise the input is new
                        self._seen.note(f"reduce changes {self._inputs[what][0]} in place: {INPUT_RULE}", self._line)
                case _ if what in GENERATORS:
                    self._seen.note(f"reduce draws from {what}: {RANDOM_RULE}", self._line)
                case _:
                    self._seen.note(f"reduce changes {what}: {STATE_RULE}", self._line)

    def _look(self) -> dict[object, object]:
        """Return fingerprints of all that must not change: inputs by index, attributes and generators by name."""
        found: dict[object, object] = {number: _imprint(value) for number, (_, value) in enumerate(self._inputs)}
        found.update((f"self.{name}", _imprint(value)) for name, value in _attributes(self._strategy, self._author))
        found.update((name, state()) for name, state in GENERATORS.items())
        return found


def _attributes(strategy: GradientSync[Tensor], author: str) -> Iterator[tuple[str, object]]:
    """Yield the strategy's instance attributes, and the non-callable attributes of the author's classes."""
    for kind in type(strategy).__mro__:
        if kind.__module__.partition(".")[0] == author:
            yield from ((k, v) for k, v in vars(kind).items() if not k.startswith("__") and not callable(v))
    yield from getattr(strategy, "__dict__", {}).items()


def _imprint(value: object, level: int = 0) -> object:
    """Return a fingerprint of `value` that compares equal as long as `value` is unchanged."""
    match value:
        case None | bool() | int() | float() | complex() | str() | bytes():
            return repr(value)  # NaN equals itself
        case Tensor():
            small = value.layout == torch.strided and value.numel() <= COMPARED_UP_TO
            contents = value.detach().reshape(-1).cpu().view(torch.uint8) if small and value.numel() else None
            return id(value), value._version, None if contents is None else bytes(contents.numpy())
        case torch.Generator():
            return bytes(value.get_state().numpy())
        case np.ndarray():
            return id(value), value.tobytes()
        case _ if level == DEEPEST:
            return id(value)
        case dict():
            return [(_imprint(key, level + 1), _imprint(one, level + 1)) for key, one in value.items()]
        case list() | tuple() | set() | frozenset():
            return [_imprint(one, level + 1) for one in value]
        case _ if callable(value) and not isinstance(value, torch.nn.Module):
            return id(value)
        case _:
            return id(value), _imprint(getattr(value, "__dict__", None), level + 1)
