"""Raft nodes that each make one known mistake in membership changes."""

from orch_consensus_raft.events import Send
from orch_consensus_raft.messages import Append, AppendReply, DiskId, Message, VoteRequest
from orch_consensus_raft.node import Node
from orch_core.contracts.ids import CoordinatorId, Term


class ChangesTwoAtOnce(Node):
    """A mutant that starts a change before the previous one is committed (thesis 4.1)."""

    def _may_change(self) -> bool:
        return self._accepts_proposals


class ChangesBeforeItsFirstCommit(Node):
    """A mutant that follows thesis 4.1 as printed: it does not wait for a committed entry of its own term."""

    def _may_change(self) -> bool:
        return self.log.configuration == self.log.base.configuration


class CountsVotesOfLearners(Node):
    """A mutant that asks learners for their votes and counts them."""

    def _vote_requests(self, term: Term, *, pre: bool) -> list[Send]:
        request = VoteRequest(term, self.log.last_index, self.log.last_term, pre, self.log.configuration.group)
        return [Send(peer, request) for peer in self.peers]

    def _has_voting_disk(self, peer: CoordinatorId) -> bool:
        return super()._has_voting_disk(peer) or (self.leader is None and peer in self.log.configuration.learners)


class CountsLearnersForCommits(Node):
    """A mutant that replicates to learners as to voters, and counts their acknowledgements."""

    def _gets_entries(self, peer: CoordinatorId) -> bool:
        return True

    def _voter_progress(self):
        learners = (self._progress[peer] for peer in sorted(self.log.configuration.learners))
        return iter([*super()._voter_progress(), *learners])


class CampaignsAsLearner(Node):
    """A mutant that campaigns while it is a learner, and counts its own vote."""

    @property
    def is_voter(self) -> bool:
        return super().is_voter or self.id in self.log.configuration.learners


class WithholdsVotesAsLearner(Node):
    """A mutant that ignores candidates while it is a learner, although it may have been promoted without knowing it."""

    def _on_vote_request(self, sender: CoordinatorId, request: VoteRequest) -> None:
        if self.id not in self.log.configuration.learners:
            super()._on_vote_request(sender, request)


class IgnoresUnknownReplicas(Node):
    """A mutant that, once it has a log, answers only the members of its own configuration."""

    def _receive(self, sender: CoordinatorId, disk: DiskId, message: Message) -> None:
        if sender in self.peers or not self.log.last_index:
            super()._receive(sender, disk, message)


class KeepsATruncatedChange(Node):
    """A mutant that keeps using a configuration whose entry a new leader has overwritten."""

    def _on_append(self, leader: CoordinatorId, append: Append) -> None:
        before, tail = self.log.configuration, self.log.tail
        super()._on_append(leader, append)
        if tail and tail[-1].configuration == before and tail[-1].term < self.log.last_term:
            self.log.configuration = before
            self._track_members()


class SendsEntriesToLearners(Node):
    """A mutant that sends uncommitted entries to replicas that do not campaign."""

    def _gets_entries(self, peer: CoordinatorId) -> bool:
        return True


class AdoptsTermsOfRemovedReplicas(Node):
    """A mutant that enters the higher term in a removed replica's reply."""

    def _receive(self, sender: CoordinatorId, disk: DiskId, message: Message) -> None:
        if isinstance(message, AppendReply) and message.term > self.term:
            self._enter_term(message.term, "a higher term")
        super()._receive(sender, disk, message)


class MixesGroups(Node):
    """A mutant that accepts requests from any group."""

    def _is_foreign(self, sender: CoordinatorId, message: Message) -> bool:
        return False
