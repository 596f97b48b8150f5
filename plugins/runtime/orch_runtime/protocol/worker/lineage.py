"""The rules for comparing and realigning model replicas on different kinds of hardware. They perform no I/O.

Every member applies the same gradient, but an optimizer's rounding depends on the hardware. So with
``--mixed-hardware`` the replicas *drift* apart, and a difference between two of them need not be a fault.

A member's *lineage* is a number that stands for the history of its state: where it came from, and which hardware has
changed it since. The invariant is: **members with the same lineage have the same state, unless one is damaged.** The
kind of hardware alone would not do, because a joiner may get its state from a member of another kind.

An *alignment* makes the replicas equal again: all members copy the state of the most common lineage, the *source*. A
member overwrites its state in place, so it has a unique, negative lineage until its copy is complete. If the view ends
meanwhile, the next view chooses a source again. If only incomplete copies are left, one of them becomes the source.
That is acceptable, because each of its values comes from a valid replica.

Without ``--mixed-hardware`` all lineages are 0, so every difference between replicas is a fault.
"""

import zlib
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from orch_core.contracts.ids import Step, WorkerId


class Stamp(NamedTuple):
    """A label that identifies a member's hardware and the history of its training state.

    Members compare these labels to decide whose states must be bitwise equal. A member sends its label at the end of
    every step, and whenever it sends its state.
    """

    hardware: int = 0  # see `number_of`; 0 if unknown
    lineage: int = 0
    was_mixed: bool = False  # more than one kind of hardware has worked on the state, in this run or an earlier one


NO_STAMP = Stamp()


@dataclass(slots=True)
class Lineage:
    """One worker's record of which kinds of hardware have updated its training state.

    Replicas on different hardware drift apart. The record shows whether the members must copy one replica to become
    equal again.

    `may_drift` is true with ``--mixed-hardware``.
    """

    may_drift: bool = False
    stamp: Stamp = NO_STAMP
    drifts: bool = False  # the members of the last barrier need alignments; equal on all workers
    is_stray: bool = False  # as a joiner, it has not kept the lineage of any member of the last barrier
    has_copied: bool = False  # in the open alignment, it has left its own lineage

    def start(self, hardware: int) -> None:
        """Record that this worker has built its initial training state itself, on `hardware`.

        Do nothing if an origin is already recorded, for example because the state came from another member.
        """
        if not self.stamp.hardware:
            self.stamp = Stamp(hardware, self._derive(hardware))

    def receive(self, theirs: Stamp, hardware: int, step: Step, barrier: Sequence[Stamp]) -> None:
        """Record the origin of the training state for `step`, which this worker has received from another member.

        A `Stamp` identifies a member's hardware and the history of its state. `theirs` is the sender's stamp, and
        `barrier` lists all members' stamps from the end of the previous step. `hardware` identifies this worker's
        hardware.
        """
        if theirs.hardware == hardware:
            self.stamp = theirs if self.may_drift else theirs._replace(lineage=0)
        else:
            was_mixed = theirs.was_mixed or bool(theirs.hardware)
            self.stamp = Stamp(hardware, self._derive(theirs.lineage, hardware, step), was_mixed)
        self.drifts = self._are_mixed(barrier)
        self.is_stray = False

    def begin_copy(self, source: int, me: WorkerId, step: Step) -> None:
        """Record that this member starts to overwrite its training state with a copy of another member's.

        Members do this because replicas on different hardware drift apart. `source` is the number that identifies the
        history of the copied state.
        """
        if self.stamp.lineage != source:
            self.stamp = self.stamp._replace(lineage=~self._derive(me, step))
            self.has_copied = True

    def end_copy(self, source: int) -> None:
        """Record that this member has replaced its training state with a copy of another member's.

        `source` is the number that identifies the history of the copied state. This member adopts the number, which
        means that the two states must now be equal.
        """
        self.stamp = self.stamp._replace(lineage=source)

    def apply(self, barrier: Sequence[Stamp], step: Step, *, aligns: bool) -> None:
        """Update the record of which kinds of hardware have changed the training state, after `step` has ended.

        `barrier` lists the hardware and state history that each member reported in that step. `aligns` is true if all
        members copied one member's state in that step, to remove the differences that their hardware had caused.
        """
        own_stamp = self.stamp
        if not self.may_drift and barrier.count(own_stamp) == len(barrier):
            return
        distinct = {*barrier}
        if not own_stamp.was_mixed and any(
            stamp.was_mixed or stamp.hardware != own_stamp.hardware for stamp in distinct
        ):
            self.stamp = own_stamp._replace(was_mixed=True)
        if not self.may_drift:
            return
        self.drifts = self._are_mixed(barrier)
        self.has_copied = False
        self.is_stray = all(stamp.lineage != own_stamp.lineage for stamp in distinct)
        if aligns and not self.is_stray:  # after an alignment, each kind of hardware drifts separately again
            self.stamp = self.stamp._replace(lineage=self._derive(own_stamp.lineage, own_stamp.hardware, step))

    def _are_mixed(self, barrier: Sequence[Stamp]) -> bool:
        return self.may_drift and len({(stamp.hardware, stamp.lineage) for stamp in barrier}) > 1

    def _derive(self, *history: object) -> int:
        return number_of(repr(history)) if self.may_drift else 0


def number_of(text: str) -> int:
    """Hash `text`, such as a description of hardware, to a number. The number 0 stands for the empty text."""
    return zlib.crc32(text.encode())


def source_of(stamps: Sequence[Stamp]) -> int:
    """Choose the state that all members copy when replicas on different hardware have drifted apart.

    Return its lineage, a number shared by all members whose states have the same history. The most common lineage wins,
    because its members have checked their states against each other. A state that was only partly overwritten by an
    interrupted copy is chosen only if there is no other.
    """
    counts = Counter(stamp.lineage for stamp in stamps)
    return max(counts, key=lambda lineage: (lineage >= 0, counts[lineage]))


def copy_routes(hosts: Sequence[str], has_state: Sequence[bool]) -> dict[int, int]:
    """Plan how one replica's state reaches all members that lack it.

    The result maps each receiver's index in the view to that of its sender.

    The state enters each host at most once, and a member forwards it to at most two others.
    """
    last: dict[str, int] = {}  # the last member in each host's chain of transfers
    for member, host in enumerate(hosts):
        if has_state[member]:
            last.setdefault(host, member)
    routes = {}
    senders = deque(last.values())
    for member, host in enumerate(hosts):
        if has_state[member]:
            continue
        if host in last:
            routes[member] = last[host]
        else:
            routes[member] = senders.popleft()
            senders.append(member)
        last[host] = member
    return routes
