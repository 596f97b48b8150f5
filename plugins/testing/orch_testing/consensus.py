"""The conformance suite for consensus backends.

A backend's test is one subclass with one fixture::

    from orch_core.testing.consensus import ConsensusConformance, PluginReplicas

    class TestRaft(ConsensusConformance):
        @pytest.fixture
        def make_replicas(self, tmp_path):
            return lambda count: PluginReplicas("raft", count, tmp_path)

A backend that implements ``ReplicaMembership`` subclasses :class:`MembershipConformance` in the same way, too.

The suite creates, kills and restarts replicas through a subclass of :class:`Replicas`. :class:`PluginReplicas` does
that for any installed plugin. A backend whose replicas do not vote among themselves, such as a client of etcd, sets
``Consensus.uses_external_store``, and the tests of majorities are skipped. As in the consensus contract, a *document*
is the opaque byte string that is replicated. The tests run in real time but wait for events; `PATIENCE_S` only bounds a
hang.
"""

import asyncio
import contextlib
import secrets
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from orch_core import plugins
from orch_core.contracts.consensus import Committed, Consensus, Leadership, ReplicaMembership, ReplicaSpec
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import CoordinatorId
from orch_core.network import links
from orch_testing.polling import await_until, hang_limit

PATIENCE_S = hang_limit(30.0)
POLL_S = 0.005  # for conditions that the contract has no event for
JOB = "orch-check"  # the job of all `PluginReplicas`

_A, _B, _C = (CoordinatorId(f"c{number}") for number in (7, 8, 9))  # replicas that join
_NOT_EMPTY = "a new run has found a document of another run: keep a separate state for each ReplicaSpec.run_key"


class Replicas(ABC):
    """The set of replicas that a conformance test runs against. Subclass it for each backend.

    A subclass sets `ids` and implements :meth:`make` and :meth:`kill`. All methods are called on one event loop.

    Attributes:
        ids: The ids of the group's initial replicas.
        alive: The running replicas, by id.
        patience_s: The seconds after which a test counts as hanging.
    """

    ids: tuple[CoordinatorId, ...]
    patience_s: float = PATIENCE_S

    def __init__(self) -> None:
        self.alive: dict[CoordinatorId, Consensus] = {}

    @abstractmethod
    def make(self, replica: CoordinatorId) -> Consensus:
        """Return a new, unstarted instance of `replica` that has the persistent state of its previous instance."""

    @abstractmethod
    async def kill(self, replica: CoordinatorId) -> None:
        """Stop `replica` abruptly, as SIGKILL would. Free its ports and files, but keep its stored state."""

    def reserve(self, replica: CoordinatorId, *, at: CoordinatorId | None = None) -> str:
        """Reserve an address for a new replica, which :meth:`make` will create with `ReplicaSpec.joins`.

        Only :class:`MembershipConformance` calls this method.

        Args:
            replica: An id that has not been used before.
            at: A replica that no longer runs, and whose address the new one must take over.

        Returns:
            The address to pass to ``add_learner``.
        """
        raise NotImplementedError("a backend with membership changes implements Replicas.reserve")

    def another_run(self) -> Replicas | None:
        """Return unstarted replicas of the same job and on the same store, but with another `ReplicaSpec.run_key`.

        The default returns None, which skips the test that runs are kept apart.
        """
        return None

    async def start(self, *replicas: CoordinatorId) -> None:
        """Create and start `replicas`, or all replicas in `ids` if none is given, and add them to `alive`."""
        for replica in replicas or self.ids:
            self.alive[replica] = self.make(replica)
        await asyncio.gather(*(self.alive[replica].start() for replica in replicas or self.ids))

    async def end(self, replica: CoordinatorId) -> None:
        """Kill `replica` and remove it from `alive`."""
        await self.kill(replica)
        del self.alive[replica]

    async def close(self) -> None:
        """Close all running replicas."""
        await asyncio.gather(*(consensus.close() for consensus in self.alive.values()))

    async def leader(self, among: Iterable[CoordinatorId] | None = None) -> tuple[CoordinatorId, Leadership]:
        """Wait until one of the replicas is the leader.

        Args:
            among: The replicas to wait for. By default, all running replicas.

        Returns:
            The leader's id and its leadership.
        """
        tasks = {asyncio.create_task(self.alive[one].lead()): one for one in among or list(self.alive)}
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        first = next(iter(done))
        return tasks[first], first.result()


class PluginReplicas(Replicas):
    """The replicas of one new run, which an installed consensus plugin creates as it would for coordinators.

    All replicas live in the test's process, so :meth:`kill` can only close them. Override it if your backend can
    simulate a crash.

    Args:
        name: The name of the plugin, as for `--consensus`.
        count: The number of initial replicas.
        folder: The folder below which the replicas get their own folders.
        options: The plugin's options, as for `--consensus-opt`.
    """

    def __init__(self, name: str, count: int, folder: Path, options: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self.ids = tuple(CoordinatorId(f"c{number}") for number in range(count))
        self._name = name
        self._folder = folder
        self._options = dict(options or {})
        self._token = secrets.token_hex(16)
        self._run_key = secrets.token_hex(16)
        self._addresses: dict[CoordinatorId, str] = {}
        self._sockets: list[socket.socket] = []

    def make(self, replica: CoordinatorId) -> Consensus:
        """Return a new, unstarted instance of `replica` from the plugin's hook."""
        joins = replica not in self.ids
        peers = {one: self._addresses.get(one) or self.reserve(one) for one in ((replica,) if joins else self.ids)}
        folder = self._folder / self._run_key / replica
        folder.mkdir(parents=True, exist_ok=True)
        spec = ReplicaSpec(
            id=replica,
            peers=peers,
            folder=folder,
            token=self._token,
            listener=self._bind(peers[replica]),
            options=self._options,
            tls_token=self._token,
            joins=joins,
            job=JOB,
            run_key=self._run_key,
        )
        return plugins.installed().make_consensus(self._name, spec)

    async def kill(self, replica: CoordinatorId) -> None:
        """Close `replica`."""
        await self.alive[replica].close()

    def reserve(self, replica: CoordinatorId, *, at: CoordinatorId | None = None) -> str:
        """Reserve a port on loopback for `replica`, or give it the port of `at`, and return its address."""
        self._addresses[replica] = (
            self._addresses[at] if at else "{}:{}".format(*self._bind("127.0.0.1:0").getsockname())
        )
        return self._addresses[replica]

    def another_run(self) -> Replicas:
        """Return as many replicas of the same plugin with the same options, for a new run."""
        return PluginReplicas(self._name, len(self.ids), self._folder, self._options)

    async def close(self) -> None:
        """Close all running replicas, and release their ports."""
        try:
            await super().close()
        finally:
            for bound in self._sockets:
                bound.close()

    def _bind(self, address: str) -> socket.socket:
        self._sockets.append(links.reserve(address))
        return self._sockets[-1]


_Scenario = Callable[[Any, Replicas], Awaitable[None]]


def _with_replicas(count: int) -> Callable[[_Scenario], Callable[..., None]]:
    """Return a decorator that turns a coroutine into a test, which runs it with `count` started replicas."""

    def decorate(scenario: _Scenario) -> Callable[..., None]:
        async def run(suite: object, replicas: Replicas) -> None:
            async with asyncio.timeout(replicas.patience_s):
                try:
                    await replicas.start()
                    await scenario(suite, replicas)
                finally:
                    await replicas.close()

        def test(self: object, make_replicas: Callable[[int], Replicas]) -> None:
            asyncio.run(run(self, make_replicas(count)))

        return test

    return decorate


class ConsensusConformance:
    """The pytest conformance suite for consensus backends, with tests for one replica and for three.

    Subclass it under a name that begins with ``Test``, and override the fixture `make_replicas`.
    """

    @pytest.fixture
    def make_replicas(self) -> Callable[[int], Replicas]:
        """Return a function that takes a replica count and returns that many unstarted :class:`Replicas`."""
        raise NotImplementedError("a conformance test defines the fixture make_replicas")

    # ---- one replica -------------------------------------------------------------------------------------------------

    @_with_replicas(1)
    async def test_one_replica_leads_and_commits(self, replicas: Replicas) -> None:
        _, leadership = await replicas.leader()
        assert leadership.document is None, _NOT_EMPTY
        await leadership.commit(b"first")
        assert (await _newest(replicas.alive[replicas.ids[0]])).document == b"first"

    @_with_replicas(1)
    async def test_two_runs_have_separate_leaders_and_documents(self, replicas: Replicas) -> None:
        if (others := replicas.another_run()) is None:
            pytest.skip("these Replicas do not implement another_run")
        try:
            me, first = await replicas.leader()
            assert first.document is None, _NOT_EMPTY
            await first.commit(b"of the first run")
            await replicas.end(me)  # a backend that mixes up the runs would otherwise only wait for its lock
            await others.start()
            other, second = await others.leader()
            assert second.document is None, _NOT_EMPTY
            await second.commit(b"of the second run")
            await replicas.start(me)
            _, first = await replicas.leader()
            assert first.document == b"of the first run"
            await first.commit(b"still of the first run")
            assert (await _newest(others.alive[other])).document == b"of the second run"
            await second.commit(b"still leads")
        finally:
            await others.close()

    @_with_replicas(1)
    async def test_a_restarted_replica_remembers_the_document_and_leads_a_later_term(self, replicas: Replicas) -> None:
        me, before = await replicas.leader()
        await before.commit(b"kept")
        await replicas.end(me)
        await replicas.start(me)
        _, after = await replicas.leader()
        assert after.document == b"kept"
        assert after.term > before.term

    @_with_replicas(1)
    async def test_lead_gives_the_leadership_again_while_it_lasts(self, replicas: Replicas) -> None:
        me, first = await replicas.leader()
        assert (await replicas.alive[me].lead()).term == first.term

    @_with_replicas(1)
    async def test_large_and_empty_documents_survive(self, replicas: Replicas) -> None:
        _, leadership = await replicas.leader()
        for document in (b"", b"\0" * 3, bytes(range(256)) * 4096):
            await leadership.commit(document)
            assert (await _newest(replicas.alive[replicas.ids[0]])).document == document

    @_with_replicas(1)
    async def test_commits_asked_for_at_once_come_in_that_order(self, replicas: Replicas) -> None:
        me, leadership = await replicas.leader()
        documents = [b"%d" % number for number in range(20)]
        await asyncio.gather(*(leadership.commit(document) for document in documents))
        assert (await _newest(replicas.alive[me])).document == documents[-1]

    # ---- the end -----------------------------------------------------------------------------------------------------

    @_with_replicas(1)
    async def test_closing_twice_is_closing(self, replicas: Replicas) -> None:
        await replicas.alive[replicas.ids[0]].close()
        await replicas.alive[replicas.ids[0]].close()

    def test_closing_a_replica_that_was_never_started_is_allowed(
        self, make_replicas: Callable[[int], Replicas]
    ) -> None:
        async def scenario() -> None:
            replicas = make_replicas(1)
            await replicas.make(replicas.ids[0]).close()
            await replicas.close()

        asyncio.run(scenario())

    @_with_replicas(1)
    async def test_a_close_ends_the_leadership_and_every_wait(self, replicas: Replicas) -> None:
        me, leadership = await replicas.leader()
        watching = asyncio.create_task(_collect(replicas.alive[me]))
        await replicas.alive[me].close()
        await leadership.lost()
        with pytest.raises(LeadershipLost):
            await leadership.commit(b"too late")
        with pytest.raises(LeadershipLost):
            await replicas.alive[me].lead()
        await watching

    @_with_replicas(1)
    async def test_a_cancelled_commit_leaves_a_working_leadership(self, replicas: Replicas) -> None:
        me, leadership = await replicas.leader()
        task = asyncio.create_task(leadership.commit(b"perhaps"))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await leadership.commit(b"surely")
        assert (await _newest(replicas.alive[me])).document == b"surely"

    # ---- three replicas ----------------------------------------------------------------------------------------------

    @_with_replicas(3)
    async def test_every_replica_sees_what_the_leader_commits(self, replicas: Replicas) -> None:
        _, leadership = await replicas.leader()
        for number in range(10):
            await leadership.commit(b"%d" % number)
        for consensus in replicas.alive.values():
            await _until(consensus, b"9")

    @_with_replicas(3)
    async def test_watch_never_goes_back(self, replicas: Replicas) -> None:
        _, leadership = await replicas.leader()
        watching = [asyncio.create_task(_until(one, b"29")) for one in replicas.alive.values()]
        for number in range(30):
            await leadership.commit(b"%d" % number)
        for seen in await asyncio.gather(*watching):
            assert [one.index for one in seen] == sorted({one.index for one in seen})
            assert [int(one.document) for one in seen] == sorted({int(one.document) for one in seen})
            assert {one.term for one in seen} == {leadership.term}

    @_with_replicas(3)
    async def test_status_names_the_leader_its_term_and_the_quorum(self, replicas: Replicas) -> None:
        leader, leadership = await replicas.leader()
        await leadership.commit(b"seen by all")
        for me, consensus in replicas.alive.items():
            await _until(consensus, b"seen by all")
            status = consensus.status()
            assert (status.id, status.leader, status.term) == (me, leader, leadership.term)
            assert status.role == ("leader" if me == leader else "follower")
            assert status.quorum

    @_with_replicas(3)
    async def test_the_death_of_the_leader_brings_another_with_the_same_document(self, replicas: Replicas) -> None:
        dead, before = await replicas.leader()
        await before.commit(b"survives")
        await replicas.end(dead)
        await before.lost()
        _, after = await replicas.leader()
        assert after.document == b"survives"
        assert after.term > before.term
        await after.commit(b"goes on")
        for consensus in replicas.alive.values():
            await _until(consensus, b"goes on")

    @_with_replicas(3)
    async def test_a_commit_under_way_when_its_leader_dies_raises(self, replicas: Replicas) -> None:
        dead, leadership = await replicas.leader()
        task = asyncio.create_task(_commit_for_ever(leadership))
        await asyncio.sleep(0)
        await replicas.end(dead)
        with pytest.raises(LeadershipLost):
            await task

    @_with_replicas(3)
    async def test_without_a_majority_nothing_is_committed_and_nobody_claims_a_quorum(self, replicas: Replicas) -> None:
        _require_votes(replicas)
        leader, leadership = await replicas.leader()
        for other in set(replicas.ids) - {leader}:
            await replicas.end(other)
        with pytest.raises(LeadershipLost):
            await leadership.commit(b"alone")
        await leadership.lost()
        assert not replicas.alive[leader].status().quorum

    @_with_replicas(3)
    async def test_a_majority_that_comes_back_goes_on(self, replicas: Replicas) -> None:
        _require_votes(replicas)
        leader, leadership = await replicas.leader()
        await leadership.commit(b"old")
        others = sorted(set(replicas.ids) - {leader})
        for other in others:
            await replicas.end(other)
        await leadership.lost()
        await replicas.start(others[0])
        _, after = await replicas.leader()
        assert after.document == b"old"
        await after.commit(b"new")

    @_with_replicas(3)
    async def test_a_leader_that_resigns_is_followed_by_another_replica(self, replicas: Replicas) -> None:
        resigned, before = await replicas.leader()
        await before.commit(b"goes on")
        await before.resign()
        await before.lost()
        _, after = await replicas.leader(me for me in replicas.ids if me != resigned)
        assert (after.document, after.term > before.term) == (b"goes on", True)

    @_with_replicas(3)
    async def test_a_deposed_leader_cannot_commit(self, replicas: Replicas) -> None:
        deposed, before = await replicas.leader()
        await before.commit(b"old")
        await before.resign()
        leader, after = await replicas.leader(me for me in replicas.ids if me != deposed)
        await after.commit(b"new")
        with pytest.raises(LeadershipLost):
            await before.commit(b"stale")
        assert (await _newest(replicas.alive[leader])).document != b"stale"

    @_with_replicas(3)
    async def test_all_killed_and_restarted_know_the_last_commit(self, replicas: Replicas) -> None:
        _, before = await replicas.leader()
        for number in range(5):
            await before.commit(b"%d" % number)
        for me in replicas.ids:
            await replicas.end(me)
        await replicas.start()
        _, after = await replicas.leader()
        assert after.document == b"4"
        assert after.term > before.term

    @_with_replicas(3)
    async def test_a_replica_that_was_away_catches_up(self, replicas: Replicas) -> None:
        leader, leadership = await replicas.leader()
        away = next(me for me in replicas.ids if me != leader)
        await replicas.end(away)
        for number in range(50):
            await leadership.commit(b"%d" % number)
        await replicas.start(away)
        await _until(replicas.alive[away], b"49")
        await leadership.commit(b"and on")
        await _until(replicas.alive[away], b"and on")

    @_with_replicas(3)
    async def test_leaders_die_one_after_another_and_no_commit_is_lost(self, replicas: Replicas) -> None:
        newest: bytes | None = None
        terms = []
        for number in range(6):
            leader, leadership = await replicas.leader()
            assert leadership.document == newest
            newest = b"%d" % number
            await leadership.commit(newest)
            terms.append(leadership.term)
            await replicas.end(leader)
            await replicas.start(leader)
            await leadership.lost()
        assert terms == sorted(set(terms))


class MembershipConformance:
    """The pytest conformance suite for backends that implement ``ReplicaMembership``.

    Subclass it like :class:`ConsensusConformance`. The :class:`Replicas` must implement :meth:`Replicas.reserve`.
    """

    @pytest.fixture
    def make_replicas(self) -> Callable[[int], Replicas]:
        """Return a function that takes a replica count and returns that many unstarted :class:`Replicas`."""
        raise NotImplementedError("a conformance test defines the fixture make_replicas")

    @_with_replicas(1)
    async def test_a_joining_replica_waits_and_then_learns_without_counting(self, replicas: Replicas) -> None:
        founder, leadership = await replicas.leader()
        await leadership.commit(b"before")
        address = replicas.reserve(_A)
        await replicas.start(_A)
        await leadership.commit(b"still alone")
        status = replicas.alive[_A].status()
        assert (status.role, status.quorum, status.voters) == ("joining", False, ())
        await _membership(replicas, founder).add_learner(_A, address)
        await _until(replicas.alive[_A], b"still alone")
        status = replicas.alive[_A].status()
        assert (status.role, status.leader) == ("learner", founder)
        assert (status.voters, status.learners) == ((founder,), (_A,))
        await replicas.end(_A)
        await leadership.commit(b"needs no learner")

    @_with_replicas(1)
    async def test_a_learner_that_does_not_run_is_reported_and_not_promoted(self, replicas: Replicas) -> None:
        founder, leadership = await replicas.leader()
        membership = _membership(replicas, founder)
        await membership.add_learner(_A, replicas.reserve(_A))
        with pytest.raises(ConfigurationError):
            await membership.promote(_A)
        await await_until(lambda: replicas.alive[founder].status().unheard == (_A,))
        await membership.remove(_A)
        status = replicas.alive[founder].status()
        assert (status.voters, status.learners, status.unheard) == ((founder,), (), ())
        await leadership.commit(b"still leads")

    @_with_replicas(1)
    async def test_changes_can_be_repeated(self, replicas: Replicas) -> None:
        founder, leadership = await replicas.leader()
        membership = _membership(replicas, founder)
        address = await _join(replicas, founder, _A)
        await membership.promote(_A)
        await membership.add_learner(_A, address)
        await membership.transfer(founder)
        status = replicas.alive[founder].status()
        assert (set(status.voters), status.learners) == ({founder, _A}, ())
        await membership.remove(_A)
        await membership.remove(_A)
        assert replicas.alive[founder].status().voters == (founder,)
        await leadership.commit(b"still leads")

    @_with_replicas(3)
    async def test_a_change_after_a_cancelled_one_succeeds(self, replicas: Replicas) -> None:
        leader, _ = await replicas.leader()
        membership = _membership(replicas, leader)
        first = replicas.reserve(_A)
        task = asyncio.create_task(membership.add_learner(_A, first))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await membership.add_learner(_B, replicas.reserve(_B))
        await membership.add_learner(_A, first)
        assert set(replicas.alive[leader].status().learners) == {_A, _B}

    @_with_replicas(3)
    async def test_impossible_changes_are_refused(self, replicas: Replicas) -> None:
        leader, leadership = await replicas.leader()
        membership = _membership(replicas, leader)
        alive, dead = (one for one in replicas.ids if one != leader)
        await membership.add_learner(_A, replicas.reserve(_A))
        await replicas.end(dead)
        await await_until(lambda: dead in replicas.alive[leader].status().unheard)
        for change in (
            partial(membership.add_learner, _A, replicas.reserve(_B)),
            partial(membership.promote, _B),
            partial(membership.remove, leader),
            partial(membership.remove, alive),
            partial(membership.transfer, _A),
        ):
            with pytest.raises(ConfigurationError):
                await change()
        await membership.transfer(dead)
        await membership.remove(dead)
        await leadership.commit(b"still leads")

    @_with_replicas(3)
    async def test_only_the_leader_changes_the_group(self, replicas: Replicas) -> None:
        leader, _ = await replicas.leader()
        follower, other = (one for one in replicas.ids if one != leader)
        membership = _membership(replicas, follower)
        for change in (membership.promote, membership.remove, membership.transfer):
            with pytest.raises(LeadershipLost):
                await change(other)
        with pytest.raises(LeadershipLost):
            await membership.add_learner(_A, replicas.reserve(_A))

    @_with_replicas(1)
    async def test_the_group_outlives_its_founder_and_restarts_from_its_logs(self, replicas: Replicas) -> None:
        founder, leadership = await replicas.leader()
        for joiner in (_A, _B):
            await _join(replicas, founder, joiner)
        await leadership.commit(b"from the founder")
        await replicas.end(founder)
        leader, leadership = await replicas.leader()
        assert leadership.document == b"from the founder"
        await _retry(lambda: _membership(replicas, leader).remove(founder))
        await _join(replicas, leader, _C, at=founder)
        await leadership.commit(b"without the founder")
        for one in (_A, _B, _C):
            await _until(replicas.alive[one], b"without the founder")
        for one in (_A, _B, _C):
            await replicas.end(one)
        await replicas.start(_C, _A if leader == _B else _B)
        leader, leadership = await replicas.leader()
        assert leadership.document == b"without the founder"
        assert set(replicas.alive[leader].status().voters) == {_A, _B, _C}

    @_with_replicas(3)
    async def test_the_group_shrinks_to_a_successor_and_grows_again(self, replicas: Replicas) -> None:
        founder, before = await replicas.leader()
        await _join(replicas, founder, _A)
        await before.commit(b"handed over")
        await _membership(replicas, founder).transfer(_A)
        await before.lost()
        leader, after = await replicas.leader()
        assert (leader, after.document) == (_A, b"handed over")
        for one in replicas.ids:
            await _retry(partial(_membership(replicas, _A).remove, one))
            await replicas.end(one)
        await after.commit(b"alone")
        await _join(replicas, _A, _B)
        await _until(replicas.alive[_B], b"alone")

    @_with_replicas(3)
    async def test_a_replica_votes_for_a_peer_that_its_log_does_not_name(self, replicas: Replicas) -> None:
        leader, leadership = await replicas.leader()
        away, other = (one for one in replicas.ids if one != leader)
        await replicas.end(away)
        await _join(replicas, leader, _A)
        await _retry(lambda: _membership(replicas, leader).remove(other))
        await leadership.commit(b"missed")
        for one in (leader, other):
            await replicas.end(one)
        await replicas.start(away)
        leader, _ = await replicas.leader()
        assert leader == _A
        await _until(replicas.alive[away], b"missed")

    @_with_replicas(1)
    async def test_a_removed_replica_that_restarts_does_not_depose_the_leader(self, replicas: Replicas) -> None:
        founder, before = await replicas.leader()
        await _join(replicas, founder, _A)
        await _join(replicas, founder, _B)
        await replicas.end(founder)
        leader, leadership = await replicas.leader()
        await _retry(lambda: _membership(replicas, leader).remove(founder))
        await replicas.start(founder)
        await await_until(lambda: replicas.alive[founder].status().role == "removed")
        await leadership.commit(b"undisturbed")
        assert replicas.alive[leader].status().term == leadership.term > before.term


def _require_votes(replicas: Replicas) -> None:
    """Skip a test that assumes that the replicas form a majority among themselves, if they do not."""
    if replicas.alive[replicas.ids[0]].uses_external_store:
        pytest.skip("the replicas use an external store, and need no majority among themselves")


def _membership(replicas: Replicas, replica: CoordinatorId) -> ReplicaMembership:
    consensus = replicas.alive[replica]
    assert isinstance(consensus, ReplicaMembership)
    return consensus


async def _join(
    replicas: Replicas, leader: CoordinatorId, replica: CoordinatorId, *, at: CoordinatorId | None = None
) -> str:
    """Start a new replica, make it a voter, and return its address."""
    address = replicas.reserve(replica, at=at)
    membership = _membership(replicas, leader)
    await replicas.start(replica)
    await membership.add_learner(replica, address)
    await _retry(lambda: membership.promote(replica))
    return address


async def _retry(change: Callable[[], Awaitable[None]]) -> None:
    """Repeat `change` while it is refused, as it is until the replicas that it depends on have responded."""
    while True:
        with contextlib.suppress(ConfigurationError):
            return await change()
        await asyncio.sleep(POLL_S)


async def _newest(consensus: Consensus) -> Committed:
    async for committed in consensus.watch():
        return committed
    raise AssertionError("watch ended")


async def _until(consensus: Consensus, document: bytes) -> list[Committed]:
    """Watch `consensus` until `document` is committed, and return all commits seen, including that one."""
    seen = []
    async for committed in consensus.watch():
        seen.append(committed)
        if committed.document == document:
            return seen
    raise AssertionError("watch ended")


async def _collect(consensus: Consensus) -> list[Committed]:
    return [committed async for committed in consensus.watch()]


async def _commit_for_ever(leadership: Leadership) -> None:
    number = 0
    while True:
        await leadership.commit(b"%d" % number)
        number += 1
