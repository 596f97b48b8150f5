"""The fingerprints of the weights after earlier steps, in which a host looks up where a new generation has resumed."""

from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from orch_torchrun import step_counters as counters
from orch_torchrun.reports import StartEvidence

GENERATIONS_KEPT = 8  # besides the first; half a megabyte each at most
MATCHES_KEPT = 3  # per generation; more than two are ambiguous anyway


@dataclass(frozen=True, slots=True)
class _Record:
    generation: int
    initial: float
    first: int  # the step count of `values[0]`
    values: array[float]


class WeightHistory:
    """The fingerprints that the first rank of this host has taken in earlier generations."""

    def __init__(self) -> None:
        self._records: list[_Record] = []
        self._is_complete = True  # every step of the job so far has a fingerprint here
        self._generations = 0

    def add(self, generation: int, shared: Sequence[float]) -> None:
        """Keep the fingerprints in the step counters of a rank that has exited."""
        self._generations += 1
        count = int(shared[counters.FINGERPRINTS])
        steps = int(shared[counters.STEPS])
        first = max(0, count - counters.RING_SIZE)
        self._is_complete &= not first and count >= steps
        if count:
            ring = array("d", shared[counters.RING : counters.RING + min(count, counters.RING_SIZE)])
            split = first % counters.RING_SIZE
            record = _Record(generation, shared[counters.INITIAL_WEIGHTS], first, ring[split:] + ring[:split])
            self._is_complete &= len(self._records) <= GENERATIONS_KEPT
            self._records = [*self._records[:1], *self._records[1:][1 - GENERATIONS_KEPT :], record]

    def evidence(self, generation: int, shared: Sequence[float]) -> StartEvidence:
        """Return what the step counters of a rank that has made a step show about its start."""
        initial = shared[counters.INITIAL_WEIGHTS]
        same = [(one.generation, step) for one in self._records for step in _steps_with(one, initial)]
        is_complete = bool(initial) and self._is_complete and self._generations == generation - 1
        steps = int(shared[counters.OPTIMIZER_STEPS])
        return StartEvidence(max(0, steps), tuple(same), is_complete and not steps)


def _steps_with(record: _Record, fingerprint: float) -> list[int]:
    steps = [0] if record.first and record.initial == fingerprint else []
    at = 0
    with suppress(ValueError):  # there is no further match
        while len(steps) < MATCHES_KEPT:
            at = record.values.index(fingerprint, at) + 1
            steps.append(record.first + at - 1)
    return steps
