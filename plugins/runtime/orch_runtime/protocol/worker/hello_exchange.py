"""The messages that members exchange when a view begins, and the rules for relaying them.

The members are arranged in a tree, and each talks only to its neighbours in that tree. This module performs no I/O.

A link between two neighbours begins with an :class:`Introduction`, which carries everything large: the view and the
description of the model. Only neighbours compare their models, but the tree connects all members, so any difference
shows on some link.

Then the members all-gather their *hellos*, which report how far each has trained. This takes up to two rounds, called
*waves*. A joiner that has just become a member must know the others' progress before it can stop catching up and report
its own. So the *first wave* carries only the others' hellos, and the *last wave* carries all of them. A message that
does not have to wait for a joiner's hello is sent only once, as part of the last wave.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from orch_core.contracts.cluster_state import View
from orch_core.contracts.ids import Shard, WorkerId
from orch_runtime.protocol.sharding.member_tree import MemberTree
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker import fingerprints
from orch_runtime.protocol.worker.tree_gather import TreeGather


@dataclass(frozen=True, slots=True)
class Introduction:
    """The first message on a link when a view begins. It describes the view and the sender's platform and model."""

    view: View
    sender: WorkerId
    fingerprint: str = ""  # the versions and hardware that all members must share
    model: tuple[str, ...] = ()  # "name dtype shape" per tensor, and the loops' numbers; equal on all members
    version: Literal[2] = 2


@dataclass(frozen=True, slots=True)
class Hello:
    """The message in which a member reports its training progress to the others when a view starts.

    Every member receives every hello, so a hello's size must not grow with the number of members.
    """

    sender: WorkerId
    short_position: Position  # without the shards that `first_shards` stands for
    store: int = 1  # identifies its checkpoint store; equal numbers mean a shared store, 0 means none
    first_shards: int = 0  # if not 0, `shard_state` is the shards below this number, as without per-shard state
    ports: tuple[int, ...] = ()  # on which its local ranks 1, 2, ... listen
    hardware: int = 0  # the hardware that builds the sender's initial state; 0 if it has received that state
    builds: bool = False  # it has no state yet, and may take its script's own as the initial one

    @classmethod
    def of(cls, sender: WorkerId, position: Position, store: int = 1, ports: tuple[int, ...] = ()) -> Hello:
        count = len(position.shard_state)
        if position.shard_state != _first(count):
            return cls(sender, position, store, ports=ports)
        return cls(sender, replace(position, shard_state=()), store, count, ports)

    @property
    def position(self) -> Position:
        short = self.short_position
        return replace(short, shard_state=_first(self.first_shards)) if self.first_shards else short


@dataclass(frozen=True, slots=True)
class Wave:
    """A message that forwards several members' reports of their training progress when a view begins.

    `last` is true for the final such message on a link. Everything that follows on that link is training data.
    """

    hellos: tuple[Hello, ...]
    last: bool = True


class HelloExchange:
    """One member's state in the all-gather of progress reports (hellos) with which a view begins.

    The all-gather has a second round if the view admits a joiner. The joiner learns the others' progress in the first
    round, catches up, and reports in the second. Members are identified by their indices in the view.
    """

    def __init__(self, tree: MemberTree, me: int) -> None:
        self._first = TreeGather[Hello](tree, me)
        self._last = TreeGather[Hello](tree, me)
        self._me = me
        self._finished: set[int] = set()  # the neighbours to which the last wave has been sent

    @property
    def first_wave(self) -> Sequence[Hello] | None:
        """The preliminary reports of how far each member has trained, or None until they have arrived.

        When a view begins, the members exchange these reports in up to two rounds. This is the result of the first
        round. It lacks the joiners that are still catching up, which report only in the second.
        """
        return self._first.values if self._first.is_complete else None

    @property
    def last_wave(self) -> Sequence[Hello] | None:
        """The final reports of how far each member had trained when the view began, or None until all have arrived."""
        return self._last.values if self._last.is_complete else None

    def postpone(self) -> None:
        """Let the all-gather of progress reports at the start of a view run a first round without this joiner.

        The joiner thus learns how far it must catch up. It gives its own report in a second round.
        """
        self._first.receive(self._me, ())

    def give(self, hello: Hello) -> None:
        self._first.give(hello)
        self._last.give(hello)

    def receive(self, neighbour: int, wave: Wave) -> None:
        self._first.receive(neighbour, wave.hellos)
        if wave.last:
            self._last.receive(neighbour, wave.hellos)

    def due(self) -> list[tuple[tuple[int, ...], Wave]]:
        """Return the messages that this member must send now to spread the members' progress reports in a new view.

        Each item is a pair (indices of the recipients, message).
        """
        last = [(to, Wave(tuple(hellos))) for to, hellos in self._last.due()]
        self._finished.update(member for to, _ in last for member in to)
        first = [(to, hellos) for to, hellos in self._first.due() if self._finished.isdisjoint(to)]
        return [*((to, Wave(tuple(hellos), last=False)) for to, hellos in first), *last]


def foreign_builders(hellos: Sequence[Hello]) -> tuple[WorkerId, ...]:
    """Return the members that must copy the initial training state from another member instead of building it.

    Random numbers and functions such as `sin` depend on the hardware, so initial weights do too. A member must
    therefore copy the state if its hardware differs from that of a reference member. The reference is the first member
    that already holds a state. If there is none, it is the first member that builds one.
    """
    builders = [hello for hello in hellos if hello.builds]
    holders = [hello for hello in hellos if not hello.builds and hello.short_position.applied is not None]
    return tuple(hello.sender for hello in builders if hello.hardware != (holders or builders)[0].hardware)


def disagreement(ours: Introduction, theirs: Introduction) -> str:
    """Return an error message if two workers would compute different results, and otherwise ""."""
    me = ours.sender
    other = theirs.sender
    if ours.fingerprint != theirs.fingerprint:
        is_hardware = fingerprints.differ_in_hardware_only(ours.fingerprint, theirs.fingerprint)
        advice = fingerprints.OPTION if is_hardware else "use the same versions and settings for all workers"
        consequence = fingerprints.consequence(ours.fingerprint, theirs.fingerprint)
        return (
            f"{me} and {other} {consequence}: {me} has {ours.fingerprint}, {other} has {theirs.fingerprint}; {advice}"
        )
    if ours.model and theirs.model and ours.model != theirs.model:
        return _difference(me, ours.model, other, theirs.model)
    return ""


def _difference(me: WorkerId, ours: tuple[str, ...], other: WorkerId, theirs: tuple[str, ...]) -> str:
    """Return an error message that names the first difference between the models of two workers."""
    for our_tensor, their_tensor in zip(ours, theirs, strict=False):
        if our_tensor != their_tensor:
            return (
                f"the models of {me} and {other} differ: {our_tensor} on {me}, {their_tensor} on {other}; "
                "build the same model on every worker, after orch.init()"
            )
    longer, lines = (me, ours) if len(ours) > len(theirs) else (other, theirs)
    extra = lines[min(len(ours), len(theirs))]
    return f"the models of {me} and {other} differ: only {longer} has {extra}; build the same model on every worker"


@functools.lru_cache(maxsize=16)
def _first(count: int) -> tuple[Shard, ...]:
    return tuple(map(Shard, range(count)))
