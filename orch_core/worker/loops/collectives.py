"""``run.gather``, ``run.map`` and ``run.once``: what the workers hand each other between two steps.

Members exchange texts in the barrier of an exchange that is no step (:meth:`Steps.gather`). So all of them get the
same, and if one dies only what it has said is missing. Long texts go in pieces, one exchange after the other; who has
not said all of its pieces has said nothing.

The others are made of that. Work is dealt among those that took part in the exchange before, and what is missing after
a death is dealt again.
"""

import base64
import itertools
import json
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import WorkerId
from orch_core.dataplane.wire.tcp import bytes_of
from orch_core.worker import accelerator
from orch_core.worker.seeds import Generators, seed_all, seed_of
from orch_core.worker.state.carried import decode, encode

if TYPE_CHECKING:
    from orch_core.worker.loops.loops import Loops

Item = TypeVar("Item")
T = TypeVar("T")

GATHERED = "run.gather()"  # among what an epoch's evaluations have come to
EXCHANGED = 24 * 1024 * 1024  # characters, by all members in one exchange: they may travel on as one message
REMEMBERED = 64 * 1024  # characters, for workers that join in the middle of the epoch
VALUE = "value"


class Gathering:
    """One per job and worker."""

    def __init__(self, loops: "Loops", me: WorkerId, *, is_main: bool) -> None:
        self._loops, self._steps = loops, loops.steps
        self._me, self._is_main = me, is_main

    def gather(self, value: Any) -> list[Any]:
        """What each member gives, in the view's order."""
        self._loops.check_between_steps("run.gather()")
        return [value] if self._steps.over else [*self._gather(value, "run.gather()").values()]

    def map(self, act: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
        """``[act(item) for item in items]``, shared out."""
        given = list(items)
        if not self._loops.waits_for_others("run.map()"):
            return [self._done(act, item, index) for index, item in enumerate(given)]
        found: dict[int, T] = {}
        members = [*self._gather(None, "run.map()")]
        while len(found) < len(given):
            left = [index for index in range(len(given)) if index not in found]
            mine = left[members.index(self._me) :: len(members)] if self._me in members else []
            told = self._gather({index: self._done(act, given[index], index) for index in mine}, "run.map()")
            for part in told.values():
                found.update(part)
            members = [*told]
        return [found[index] for index in range(len(given))]

    def once(self, act: Callable[[], T]) -> T | None:
        """Where nobody waits for the others the main worker calls it, and they get None."""
        if self._loops.waits_for_others("run.once()"):
            return self.map(lambda _: act(), [None])[0]
        return act() if self._is_main else None

    def _done(self, act: Callable[[Item], T], item: Item, index: int) -> T:
        """With random numbers that do not depend on the worker. The script's own go on as if nothing had happened."""
        before, before_there = Generators.now(), accelerator.generator_state()
        try:
            seed_all(seed_of("map", self._loops.context.seed, self._steps.made, index))
            return act(item)
        finally:
            before.put_back()
            accelerator.set_generator_state(before_there)

    def _gather(self, value: Any, call: str) -> Mapping[WorkerId, Any]:
        """By member."""
        epoch = self._steps.epoch
        if (known := epoch.recall()) is not None:
            texts: dict[WorkerId, str] | None = json.loads(str(known.get(GATHERED, "null")))
            if texts is None:
                raise LoopError(f"{call} was called where the other workers have called something else")
            if not texts:
                self._steps.give_way(f"the others have gathered more in epoch {epoch.number} than is kept for it")
        else:
            sent = encode({VALUE: value}, call)
            texts = self._exchanged(base64.b64encode(bytes_of(sent)).decode())
            is_short = sum(map(len, texts.values())) <= REMEMBERED
            epoch.remember({GATHERED: json.dumps(texts if is_short else {})})
        return {worker: _value(text) for worker, text in texts.items()}

    def _exchanged(self, text: str) -> dict[WorkerId, str]:
        said: dict[WorkerId, list[str]] | None = None
        size = EXCHANGED // self._steps.members
        for start in itertools.count(0, size):
            heard = self._steps.gather(f"{self._me} {int(start + size < len(text))} {text[start : start + size]}")
            rows = [row.split(" ", 2) for row in heard]
            said = {
                WorkerId(worker): [*(said or {}).get(WorkerId(worker), ()), piece]
                for worker, _, piece in rows
                if said is None or worker in said
            }
            if not any(int(goes_on) for _, goes_on, _ in rows):
                break
        assert said is not None
        return {worker: "".join(pieces) for worker, pieces in said.items()}


def _value(text: str) -> Any:
    return decode(torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8))[VALUE]
