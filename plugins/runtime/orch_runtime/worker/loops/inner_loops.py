"""The sites of the loops whose whole body is one pass: over a batch's shards, micro-batches or an evaluation."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from types import CodeType, FrameType, MethodType
from typing import Any

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.internals.frame_variables import upcoming_count
from orch_runtime.worker.internals.loop_body import Body, frames_to_loop
from orch_runtime.worker.loops.loop_site import LoopSite
from orch_runtime.worker.loops.whole_batch import WholeBatch
from orch_runtime.worker.variables.later_values import Callers
from orch_runtime.worker.variables.variable_holders import SomeVariables


class InnerLoops:
    """The sites of the script's inner loops, which are kept from step to step until :meth:`forget` is called."""

    def __init__(self, whole_batch: WholeBatch) -> None:
        self._whole_batch = whole_batch
        self._sites: dict[tuple[CodeType, int], LoopSite] = {}
        self._counted: dict[str, bool] = {}  # by the site's name

    def forget(self) -> None:
        """Release the script's objects, which a new loop over batches may replace."""
        self._sites = {}

    def open(self, source: FrameType) -> LoopSite:
        """Return the site of the loop that reads orch's generator `source`. Call :meth:`close` after that loop."""
        frame = frames_to_loop(source)[-1]
        site = self._site(frame, lambda: self._whole_batch.make_site(frame, Body.at(frame, is_one_pass=True)))
        if site.body is not None:
            site.body.frame = frame
            site.replay = _Replay(source)
            site.can_replay = site.replay.is_possible
        return site

    def open_calls(self, frame: FrameType, loss_of: Any, run_pass: Callable[[Any], None]) -> LoopSite:
        """Return the site of ``batch.backward(loss_of)`` in `frame`, which calls `run_pass` for each shard."""

        def make() -> LoopSite:
            code = getattr(loss_of, "__code__", None)
            site = self._whole_batch.make_site(frame, None, () if code is None else (*code.co_names, *code.co_freevars))
            if code is None or type(loss_of) is MethodType:
                site.variables.objects.scopes["loss function"] = SomeVariables({"self": loss_of}, ["self"])
            return site

        def replay(data: Any, observe: Callable[[Callers], None]) -> None:
            run_pass(data)
            observe(Callers(frame, ()))

        site = self._site(frame, make)
        site.replay = replay
        return site

    def is_counted(self, site: LoopSite, source: FrameType) -> bool:
        """Return whether an enumerate() numbers the items of the generator `source` for the loop `site`."""
        if site.name not in self._counted and source.f_back is not None:
            self._counted[site.name] = upcoming_count(source.f_generator, source.f_back) is not None
        return self._counted[site.name]

    def _site(self, frame: FrameType, make: Callable[[], LoopSite]) -> LoopSite:
        if (key := (frame.f_code, frame.f_lasti)) not in self._sites:
            self._sites[key] = make()
        site = self._sites[key]
        site.variables.follow(frame)
        return site

    @staticmethod
    def close(site: LoopSite) -> None:
        """Release the frame of the loop, which would keep the tensors of a finished function alive."""
        site.variables.follow(None)
        site.replay = None
        site.can_replay = lambda: True
        if site.body is not None:
            del site.body.frame


class _Replay:
    """The repetition of the body of the loop that reads the generator in `source`, which is prepared on first use."""

    def __init__(self, source: FrameType) -> None:
        self._source = source
        self._body: Body | None = None

    def is_possible(self) -> bool:
        if self._body is None and (caller := self._source.f_back) is not None:
            with suppress(LoopError):
                found = Body.of(self._source.f_generator, caller, remembers_refusal=True)
                self._body = replace(found, is_one_pass=True)
        return self._body is not None

    def __call__(self, data: Any, observe: Callable[[Callers], None]) -> None:
        assert self._body is not None
        self._body.begin({}, count=0)
        self._body.run(data, {}, lambda frame: observe(Callers(frame, ())))
