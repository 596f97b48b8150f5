"""The implementation of ``run.gather``, ``run.map`` and ``run.once``, which exchange values between two steps.

Values are sent as strings, with the protocol of a training step but without gradients (:meth:`Exchanges.gather`). So
all members receive the same values, and if a member dies, only its own value is missing. A long string is sent in
pieces over several rounds, and is dropped if a piece is missing.

``run.map`` and ``run.once`` use these rounds to share their results. They assign function calls to the members that
took part in the previous round. If a member dies, the calls whose results are missing are assigned again.

A worker may have several processes. ``run.gather`` then takes one value per data-parallel rank. In ``run.map``, all
processes of a worker make the same calls, so that they can use a model that is split among them. In ``run.once``, only
local rank 0 makes the call.
"""

import base64
import itertools
import json
from collections.abc import Callable, Iterable, Mapping
from types import FrameType
from typing import Any

import torch

from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import MAIN, WorkerId, slot_and_incarnation
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.worker.data.seeds import Generators, seed_all, seed_of
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.loops.loop_setup import LoopSetup
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.state.carried_values import decode, encode
from orch_runtime.worker.state.stored_secrets import GATHERED
from orch_runtime.worker.variables.object_changes import is_equal

EXCHANGED = 24 * 1024 * 1024  # characters from all members in one exchange, which may be forwarded as one message
REMEMBERED = 64 * 1024  # the most characters of one gather that are kept for workers that join within the epoch
VALUE = "value"


class Gathering:
    """The implementation of ``run.gather``, ``run.map`` and ``run.once``, with which workers share values and work."""

    def __init__(self, loops: LoopSetup, outputs: ScriptOutputs, me: WorkerId, *, is_main: bool) -> None:
        self._loops = loops
        self._outputs = outputs
        self._steps = loops.steps
        self._me = me
        self._is_main = is_main

    def gather(self, value: Any, caller: FrameType) -> list[Any]:
        """Collect `value` from every member, and return the values in the order in which the view lists the members.

        After training has ended, the list contains only this worker's value. A merged total is listed once.
        """
        self._loops.check_between_steps("run.gather()")
        if not self._steps.may_exchange:
            return [value]
        if self._loops.context.mesh.slices == 1:
            values = [*self._gather(value, "run.gather()").values()]
        else:
            slices = self._loops.context.mesh.gather_slices("run.gather()", _text(value, "run.gather()"))
            values = [_value(text) for texts in self._gather(slices, "run.gather()").values() for text in texts]
        is_merged = self._loops.is_merged_total(caller) and all(is_equal(values[0], other) for other in values[1:])
        return values[:1] if is_merged else values

    def map[Item, T](self, act: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
        """Return ``[act(item) for item in items]``, with the items divided among the members.

        Before the first step and after the last one, this worker computes all items itself.
        """
        given = list(items)
        if not self._loops.waits_for_others("run.map()"):
            return [self._call_seeded(act, item, index) for index, item in enumerate(given)]
        results: dict[int, T] = {}
        members = _main_first(self._gather(None, "run.map()"))
        while len(results) < len(given):
            remaining = [index for index in range(len(given)) if index not in results]
            assigned = remaining[members.index(self._me) :: len(members)] if self._me in members else []
            gathered = self._gather(
                {index: self._call_seeded(act, given[index], index) for index in assigned}, "run.map()"
            )
            for part in gathered.values():
                results.update(part)
            members = _main_first(gathered)
        return [results[index] for index in range(len(given))]

    def once[T](self, act: Callable[[], T]) -> T | None:
        """Call `act` on one member, and return its result on all of them. If that member dies, another calls `act`.

        The main worker makes the call if it is a member, so that a script's files stay on one host.

        Before the first step and after the last one, workers cannot exchange values. At those times, only the worker
        that is designated as the job's main worker calls `act`, and the others get None.
        """
        is_first = not self._loops.context.mesh.ranks.rank
        if self._loops.waits_for_others("run.once()"):
            attempt = self._outputs.attempt("once", self._steps.next_step)(act)
            return self.map(lambda _: self._sync_local_ranks(attempt() if is_first else None), [None])[0]
        self._loops.context.main_code.note_due()
        return self._sync_local_ranks(act() if self._is_main and is_first else None)

    def _sync_local_ranks[T](self, result: T) -> T:
        """Wait for all processes of this worker at the end of ``run.once``, and return `result` unchanged.

        Only one process calls the function given to ``run.once``. If that function tries to communicate with the other
        processes, this wait makes it fail instead of hanging.
        """
        self._loops.context.mesh.ranks.gather("the end of run.once()", None)
        return result

    def _call_seeded[Item, T](self, act: Callable[[Item], T], item: Item, index: int) -> T:
        """Call `act(item)` with a seed that does not depend on the worker, and restore the script's RNG state."""
        host_rng = Generators.now()
        device_rng = accelerator.generator_state()
        try:
            seed_all(seed_of("map", self._loops.context.seed.value, self._steps.global_step, index))
            return act(item)
        finally:
            self._loops.context.prepared.reshard()  # so that this worker does not differ from one without an item
            host_rng.put_back()
            accelerator.set_generator_state(device_rng)

    def _gather(self, value: Any, call: str) -> Mapping[WorkerId, Any]:
        """All-gather `value` among the members, and return a mapping from each worker's id to its value.

        A joiner may reach a call that the members have already completed. It then gets the result that they have saved.
        """
        epoch = self._steps.epoch
        if (recorded := epoch.recall()) is not None:
            texts: dict[WorkerId, str] | None = json.loads(str(recorded.get(GATHERED, "null")))
            if texts is None:
                raise LoopError(f"{call} was called where the other workers have called something else")
            if not texts:
                self._steps.give_way(f"the others have gathered more in epoch {epoch.number} than is kept for it")
        else:
            texts = self._all_gather(_text(value, call))
            is_short = sum(map(len, texts.values())) <= REMEMBERED
            epoch.remember({GATHERED: json.dumps(texts if is_short else {})})
        return {worker: _value(text) for worker, text in texts.items()}

    def _all_gather(self, text: str) -> dict[WorkerId, str]:
        """All-gather the string `text`, and return a mapping from each member's id to its string.

        Long strings are sent in pieces over several rounds. A member that misses a round is left out of the result.
        """
        pieces_of: dict[WorkerId, list[str]] | None = None
        size = EXCHANGED // self._steps.members
        for start in itertools.count(0, size):
            received = self._steps.exchanges.gather(
                f"{self._me} {int(start + size < len(text))} {text[start : start + size]}"
            )
            rows = [row.split(" ", 2) for row in received]
            pieces_of = {
                WorkerId(worker): [*(pieces_of or {}).get(WorkerId(worker), ()), piece]
                for worker, _, piece in rows
                if pieces_of is None or worker in pieces_of
            }
            if not any(int(has_more) for _, has_more, _ in rows):
                break
        assert pieces_of is not None
        return {worker: "".join(pieces) for worker, pieces in pieces_of.items()}


def _main_first(members: Iterable[WorkerId]) -> list[WorkerId]:
    """Return `members` with the main worker in front. A view lists a replacement after the older members."""
    return sorted(members, key=lambda member: slot_and_incarnation(member)[0] != MAIN)


def _text(value: Any, call: str) -> str:
    return base64.b64encode(bytes_of(encode({VALUE: value}, call))).decode()


def _value(text: str) -> Any:
    return decode(torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8))[VALUE]
