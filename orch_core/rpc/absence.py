"""Notices that a process can reach no leader. That is reported once it has lasted, and again, with its duration, when
it is over.

On the side of a partition that has no quorum nothing can be committed, so the document cannot report this. A
coordinator writes it to its own log, and an agent to its terminal and to its copy of the events. On that side `orch
status` also shows `quorum: false`, and the gauge `orch.raft.quorum` is 0. Workers there do what they can in their
present view, and wait.

An agent also reports coordinators that lead although they have lost their logs. Their documents start again from the
beginning, and processes that know newer documents ignore them. Only a single coordinator takes over what they know:
:mod:`orch_core.protocol.leader.log_recovery`.
"""

from dataclasses import dataclass

PATIENCE_S = 0.8  # an election takes less

WITHOUT = "no leading coordinator can be reached: training continues, but dead workers cannot be replaced"
AGAIN = "a leader answers again"

FORGOTTEN_S = 3.0  # a leader that has just been replaced does not know the newest document either, for a moment
FORGOTTEN = (
    "the coordinators have lost their logs, so they do not know the workers that train: end all processes of this job "
    "on all hosts, and start it again with --resume, from the newest checkpoint"
)


@dataclass(frozen=True, slots=True)
class Missed:
    """There has been no leader for PATIENCE_S."""


@dataclass(frozen=True, slots=True)
class Back:
    """There is a leader again."""

    took_s: float


class Absence:
    """Call :meth:`look` regularly. Nothing is reported before the first leader was seen."""

    def __init__(self) -> None:
        self._seen_at: float | None = None
        self._said = False

    def look(self, leads: bool, now: float) -> Missed | Back | None:
        """`leads`: whether this process hears a leader now. `now`: seconds, monotonic."""
        if not leads:
            if self._said or self._seen_at is None or now - self._seen_at < PATIENCE_S:
                return None
            self._said = True
            return Missed()
        since, said = self._seen_at, self._said
        self._seen_at, self._said = now, False
        return Back(round(now - since, 3)) if said and since is not None else None
