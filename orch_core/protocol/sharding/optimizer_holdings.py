"""Which members have the optimizer state of which parameters. All members must agree on this.

A strategy may give parameters to *owners* (:meth:`orch_core.contracts.sync.GradientSync.owners`). The rules:

* A hello says of which parameters its sender has the state (:func:`pack`). So every member of a view knows who *holds*
  what when it begins, whatever happened before.
* A holder updates the parameter in every step. So its state is always as of the step that it is in.
* Within a view, state moves to new owners while later steps begin, some of it each time (:class:`Holdings`): all
  members begin these steps in the same view. Once all owners have what they should have, the others drop it.
* A leaving member waits until then and keeps all of its state. If another member dies before the leaving one has gone,
  and the others lack state because of that, the leaving one becomes a member again.
* In step 0 no parameter has a state yet: owners begin at once.
* If nobody holds the state of some parameter any more, the members end, and new lives in their places read a
  checkpoint.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

STEP_BYTES = 32 << 20  # of parameters whose state one member receives in one step


def pack(held: Collection[int], count: int) -> str:
    """Of `count` parameters: hexadecimal, with one more bit above the last one."""
    return f"{(1 << count) | sum(1 << index for index in held):x}"


def unpack(text: str) -> frozenset[int]:
    bits = int(text, 16)
    return frozenset(index for index in range(bits.bit_length() - 1) if bits >> index & 1)


def nothing(text: str) -> str:
    """The text that says: no state of any of these parameters."""
    return f"{1 << (int(text, 16).bit_length() - 1):x}" if text else ""


def lost(texts: Iterable[str]) -> int:
    """Of how many parameters nobody has the state. `texts`: of all members with a state; "" where nothing is owned."""
    held = [int(text, 16) for text in texts if text]
    if not held:
        return 0
    here = 0
    for bits in held:
        here |= bits
    return ((1 << max(held).bit_length()) - 1 & ~here).bit_count()


@dataclass(frozen=True, slots=True)
class Transfer:
    """A parameter's state goes from one member to another one: their indices in the view."""

    parameter: int
    source: int
    target: int


class Holdings:
    """Who holds what in one view, step by step. All members drive it in the same way."""

    def __init__(
        self, held: Sequence[Collection[int]], wanted: Sequence[Collection[int]], sizes: Sequence[int], *, at_once: bool
    ) -> None:
        """By parameter: the members that hold its state, and those that should. `at_once`: no state exists yet."""
        self.holders = [frozenset(members) for members in (wanted if at_once else held)]
        assert all(self.holders), "nobody has the optimizer state of some parameter: the members should have given way"
        self._wanted = [frozenset(members) for members in wanted]
        self._to_come = _portions(self.holders, self._wanted, sizes)

    @property
    def settled(self) -> bool:
        """Every member has the state that it should have, and nothing else."""
        return self.holders == self._wanted

    def begin_step(self) -> tuple[Transfer, ...]:
        """A step begins on all members: what moves before it, if anything does. Then call :meth:`moved`."""
        return self._to_come[0] if self._to_come else ()

    def moved(self) -> None:
        """What :meth:`begin_step` has said is done. If nothing was left to move, the others drop their copies: the step
        before has shown that all owners have theirs."""
        if not self._to_come:
            self.holders = list(self._wanted)
            return
        for transfer in self._to_come.pop(0):
            self.holders[transfer.parameter] |= {transfer.target}

    def held_by(self, member: int) -> frozenset[int]:
        return frozenset(index for index, members in enumerate(self.holders) if member in members)


def _portions(
    held: Sequence[frozenset[int]], wanted: Sequence[frozenset[int]], sizes: Sequence[int]
) -> list[tuple[Transfer, ...]]:
    """What moves before each of the next steps: at most STEP_BYTES to each member, or one parameter."""
    portions: list[list[Transfer]] = []
    received: dict[int, tuple[int, int]] = {}  # by target: in which portion it is, and how much of that it has
    sent: dict[int, int] = {}
    for index, size in enumerate(sizes):
        for target in sorted(wanted[index] - held[index]):
            at, before = received.get(target, (0, 0))
            if before and before + size > STEP_BYTES:
                at, before = at + 1, 0
            received[target] = at, before + size
            source = min(held[index], key=lambda member: (sent.get(member, 0), member))
            sent[source] = sent.get(source, 0) + size
            portions += [[] for _ in range(at + 1 - len(portions))]
            portions[at].append(Transfer(index, source, target))
    return [tuple(portion) for portion in portions]


def speakers(holders: Sequence[frozenset[int]], sizes: Sequence[int], which: Iterable[int]) -> dict[int, int]:
    """For each of these parameters the member that sends its new value to those that do not hold its state. None has to
    if all members hold it; `holders` has all members."""
    sent: dict[int, int] = {}
    found = {}
    for index in which:
        found[index] = speaker = min(holders[index], key=lambda member: (sent.get(member, 0), member))
        sent[speaker] = sent.get(speaker, 0) + sizes[index]
    return found
