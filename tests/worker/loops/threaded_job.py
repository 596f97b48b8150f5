"""Whole jobs in this process: real engines and groups, and no keepers, because the test deals the views itself.

Each worker is a thread with a whole script; who dies is cut off from its peers at that instant. Whatever happens, the
survivors should end with the bits of a job of one.
"""

import asyncio
import socket
import threading
import time
from contextlib import contextmanager
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from orch_core import plugins
from orch_core.contracts.cluster_state import Cause, View, ViewMember
from orch_core.contracts.ids import JobName, Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.wire.link_ends import Link
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader.next_cluster_state import latest_newcomer
from orch_runtime.protocol.worker.link_deadlines import FORMING_DEADLINE_S
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.view_plan import make_plan, stand
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.script_api.run import Run
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.view.control_bridge import ControlBridge, Ended
from orch_runtime.worker.view.peers import Listener, Peers
from orch_runtime.worker.view.standalone import standalone_bridge
from orch_runtime.worker.view.state_receiver import StateReceiver
from orch_testing.polling import hang_limit, wait_until
from tests.support import own_modules  # noqa: F401

HANG_S = hang_limit(120.0)
SHARDS, EPOCHS, BATCH, SAMPLES = 5, 3, 10, 40
STEPS = EPOCHS * SAMPLES // BATCH
_TRIAL_LOCK = threading.Lock()


def data():
    g = torch.Generator().manual_seed(5)
    return TensorDataset(torch.randn(SAMPLES, 3, generator=g), torch.randn(SAMPLES, 2, generator=g))


def initial(model):
    """Whatever other threads draw at the same time."""
    g = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=g))
    return model


def script(run, happened=lambda what, run: None, batch_size=BATCH):
    """What every worker runs. `happened` is called where a test may do harm."""
    model = initial(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    history = []
    run.prepare(model, optimizer, scheduler)
    run.keep(history=history)
    carried = run.carry(seen=torch.zeros(3))
    for _ in run.epochs(EPOCHS):
        for batch in run.batches(data(), batch_size):
            for x, y in batch:
                happened("pass", run)
                loss = F.mse_loss(model(x + 0.1 * carried.seen), y)
                loss.backward()
                carried.seen = 0.9 * carried.seen + x.sum(0)
                run.log(loss=loss)
            happened("outer", run)
            if run.step % 3 != 2:  # what is left in .grad in between is part of the state
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()
            history.append(batch.means["loss"])
    return history


def outside_of_trials(happened):
    """Return a callback for a script. It has no closure, in which orch would take the test's objects for state."""
    return partial(lambda act, what, run: None if run._session.is_in_trial else act(what, run), happened)


def take_turns_in_trials(session):
    """Let one worker at a time run a trial's pass, which replaces `sys.stdout` and other globals of the process."""
    steps = session.steps
    start = steps.start

    def start_with_lock(*arguments):
        start(*arguments)
        set_aside = steps.gradients.set_aside

        @contextmanager
        def locked():
            with _TRIAL_LOCK, set_aside():
                yield

        steps.gradients.set_aside = locked

    steps.start = start_with_lock


class Worker(threading.Thread):
    def __init__(self, name, job, *, late=False):
        super().__init__(name=name, daemon=True)
        self.id = WorkerId(name)
        self.job = job
        self.bridge = ControlBridge(SHARDS, job.look.set)
        restore = () if late else job.spec.resume
        self.bridge.set_instructions(Instructions(restore=restore), job_runs=late or bool(job.spec.resume), awaits=True)
        self.bridge.leave = self.give_way
        self.session = Session(WorkerSettings(job.spec, self.id, started_at=job.started_at), self.bridge)
        take_turns_in_trials(self.session)
        if job.strategy is not None:
            job.use_strategy(self.session)
        self.dead = False
        self.reluctant = False  # never taken in
        self.following = None
        self.address = job.door.open(self.bridge.feeds) if job.door is not None else ""
        self.history = None
        self.error = None

    def give_way(self, code, why):
        self.job.kill(self.id)
        raise Ended

    def run(self):
        try:
            self.history = self.job.script(Run(self.session), self.job.happened)
            self.session.settle()
        except Exception as error:  # raised again by Job.finish()
            self.error = error
        self.job.look.set()


class Door:
    """Where the workers of this process are followed: a thread with the sockets of them all."""

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        self._peers = {}
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def _do(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(HANG_S)

    def open(self, served):
        async def start():
            def ignore(*_):
                pass

            peers = Peers("127.0.0.1", "token", Listener(ignore, ignore, ignore, ignore), served)
            peers.start()
            self._peers[peers.address] = peers
            return peers.address

        return self._do(start())

    def shut(self, address):
        if address in self._peers:
            self._do(self._peers.pop(address).close())

    def close(self):
        for address in list(self._peers):
            self.shut(address)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(HANG_S)
        self._loop.close()


@pytest.fixture
def door():
    door = Door()
    yield door
    door.close()


class Job:
    """Deals views to threads as leader and keepers would."""

    def __init__(self, names, *, happened=lambda job, what, run: None, strategy=None, script=script, door=None, **spec):
        self.door = door
        self.spec = JobSpec(JobName("test"), seed=7, shards=SHARDS, workers=len(names), check_every=4, **spec)
        self.started_at = time.time()
        self.look = threading.Event()
        self.strategy = strategy
        self.script = script
        self.happened = outside_of_trials(partial(happened, self))
        self._is_over = False
        self._lock = threading.RLock()
        self._dealt = threading.Condition(self._lock)
        self.number = 0
        self.workers = {}
        self.view = ()
        self.steps_of_views = []
        self._groups = []
        for name in names:
            self.add(name)

    def use_strategy(self, session):
        make = session._make_engine

        def made():
            engine = make()
            engine.strategy = engine._buckets.strategy = self.strategy
            return engine

        session.steps._make_engine = made

    def add(self, name, **options):
        with self._lock:
            if self._is_over or name in self.workers:  # several workers run a test's callback, some of them late
                return
            self.workers[WorkerId(name)] = worker = Worker(name, self, **options)
            worker.start()

    def follow(self, name):
        """A joiner that is taken into a view once it is level."""
        with self._lock:
            if WorkerId(name) in self.workers or self._is_over:
                return
            self.add(name, late=True)
            joiner = self.workers[WorkerId(name)]
            joiner.following = StateReceiver(joiner.id, "token", self.to_follow, joiner.bridge, self.look.set)
            joiner.following.start()

    def to_follow(self):
        with self._lock:
            return [ViewMember(w, self.workers[w].address) for w in self.view]

    def add_and_wait(self, name, **options):
        """From a worker's thread: it goes on when a view with the new one is dealt."""
        if WorkerId(name) not in self.workers:
            self.add(name, **options)
        with self._dealt:
            assert self._dealt.wait_for(lambda: WorkerId(name) in self.view, HANG_S), "nobody is taken in"

    def wait_for_joiner(self, place, steps):
        """Hold a member until a worker at `place` is in the view, but not for long, because a joiner also needs steps.

        The limit doubles with the `steps` since the joiner came, so that it has enough time on a busy machine too.
        """
        with self._dealt:
            self._dealt.wait_for(lambda: any(w.startswith(f"{place}.") for w in self.view), min(0.02 * 2**steps, 5.0))

    def kill(self, name):
        """From any thread, at any instant of the victim."""
        with self._lock:
            victim = self.workers[WorkerId(name)]
            victim.dead = True
            victim.bridge.close()
            victim.bridge.end()
            if victim.following is not None:
                victim.following.stop()
        if self.door is not None:
            self.door.shut(victim.address)
        self.look.set()

    def alive(self):
        return [worker for worker in self.workers.values() if not worker.dead]

    def finish(self, but=None):
        """Deal views until everybody alive (but one) has done the last step; their words about the end."""
        try:
            return self._deal_until_done(but)
        finally:
            self._close()

    def _close(self):
        """End all workers, and close the sockets that the kernel would close for a process."""
        with self._lock:
            self._is_over = True
        for worker in self.workers.values():
            worker.bridge.end()
            if worker.following is not None:
                worker.following.stop()
        for worker in self.workers.values():
            worker.join(HANG_S)
            worker.bridge.feeds.close()
        for group in self._groups:
            group.close()

    def _deal_until_done(self, but):
        while True:
            assert self.look.wait(HANG_S), "nothing happens any more"
            self.look.clear()
            with self._lock:
                alive = self.alive()
                for worker in alive:
                    if worker.error is not None:
                        for other in alive:
                            self.kill(other.id)
                        raise worker.error
                alive = [worker for worker in alive if worker.id != but]
                for late in alive:
                    is_lost = late.following is not None and late.following.follower.lost
                    if is_lost and late.bridge.read().status.done is None:
                        self.kill(late.id)  # it gives way, as its keeper would have it
                self._part()
                alive = [worker for worker in alive if not worker.dead]
                told = [worker.bridge.read().status for worker in alive]
                done = [news.done for news in told]
                if self.view and all(d for w, d in zip(alive, done, strict=True) if w.id in self.view or w.reluctant):
                    done = [d for d in done if d]  # a follower may have been behind when the members ended
                    self._is_over = True
                    return done
                ready = [
                    w
                    for w, news in zip(alive, told, strict=True)
                    if news.announcement is not None and not w.reluctant
                    if w.following is None or w.bridge.read().is_caught_up
                ]
                lost = [worker.bridge.take_lost() for worker in alive]
                wanted = tuple(sorted((w.id for w in ready), key=lambda w: (w not in self.view, w)))
                if self.spec.resume and not self.view:
                    ready = [w for w in ready if w.bridge.read().position.applied is not None]
                first = not self.view and len(ready) < self.spec.workers
                if not first and (wanted != self.view or any(lost)):
                    self._deal(wanted)

    def _part(self):
        """As the leader does: one of two members that are at different places may have to go."""
        said = {w: self.workers[w].bridge.read().status for w in self.view if not self.workers[w].dead}
        for one, told in said.items():
            if told.mismatched_peer in said:
                statuses = [
                    WorkerStatus(w, 1, 1, "", "", Phase.TRAINING, newcomer=said[w].newcomer)
                    for w in (one, told.mismatched_peer)
                ]
                if (goes := latest_newcomer(self.view, *statuses)) is not None:
                    self.kill(goes)
                    return

    def _deal(self, members):
        self.number += 1
        fresh = self.number == 1 and not self.spec.resume
        view = View(
            ViewNumber(self.number),
            tuple(ViewMember(w, self.workers[w].address) for w in members),
            Cause.START,
            "a test's",
            Step(0),
            0.0,
            fresh=fresh,
            origin=members if fresh else (),
        )
        followers = [w for w in members if self.workers[w].following is not None and w not in self.view]
        positions = {w: self.workers[w].bridge.close() for w in members if w not in followers}
        for w in followers:  # as Member does: it freezes once it is near enough, or gives way
            bridge, deadline = self.workers[w].bridge, time.monotonic() + FORMING_DEADLINE_S
            while stand({**positions, w: bridge.read().position}).overtaken and time.monotonic() < deadline:
                time.sleep(0.001)
            said = bridge.close()
            self.workers[w].following.stop()
            if stand({**positions, w: said}).overtaken:
                self.kill(w)
                self._deal(tuple(m for m in members if m != w))
                return
            positions[w] = said
        if overtaken := stand(positions).overtaken:  # its feeder has died, although it was a member already
            for w in overtaken:
                self.kill(w)
            self._deal(tuple(m for m in members if m not in overtaken))
            return
        positions = {w: positions[w] for w in members}
        sockets = {(a, b): socket.socketpair() for a in members for b in members if a != b}
        for me, worker in enumerate(members):
            plan = make_plan(view, worker, positions, SHARDS)
            links = {
                peer: Link(sockets[worker, other][0], sockets[other, worker][1])
                for peer, other in enumerate(members)
                if other != worker
            }
            group = PeerGroup(me, links) if links else None
            self._groups += [group] if links else []
            self.workers[worker].bridge.offer(plan, group)
        self.view = members
        self.steps_of_views.append(plan.step)
        self._dealt.notify_all()


def alone(strategy=None, script=script, happened=lambda what, run: None, **spec):
    setting = WorkerSettings(JobSpec(JobName("test"), seed=7, shards=SHARDS, **spec))
    session = Session(setting, standalone_bridge(setting))
    if strategy is not None:
        Job.use_strategy(type("Fake", (), {"strategy": strategy})(), session)
    history = script(Run(session), outside_of_trials(happened))
    return session.steps.ending.finished(), history


@pytest.fixture(scope="module", autouse=True)
def strategy():
    """A process loads its plugins in its one script thread; here several would at once."""
    plugins.installed().load("sync", JobSpec(JobName("test")).sync)
    plugins.installed().load("loader", "streams")


@pytest.fixture(scope="module")
def reference():
    return alone()


def same(done, reference):
    expected, _ = reference
    assert {one.weights_sha256 for one in done} == {expected.weights_sha256}
    assert {one.digest for one in done} == {expected.digest}
    assert {one.steps for one in done} == {STEPS}
    assert {one.bit_exact for one in done} == {True}


def is_asked(worker):
    """A follower has dialled it."""
    return bool(worker.bridge.feeds._feeds)


def joins(name, *, reluctant=False, kills=None, at=()):
    """`name` follows from step 2 on, has its state in step 6, and `kills` dies at `at`: a step and a place."""

    def happened(job, where, run):
        late, first = job.workers.get(WorkerId(name)), run._session.setting.worker == "w0.1"
        if where == "pass" and run.step == 2 and late is None:
            job.follow(name)
            job.workers[WorkerId(name)].reluctant = reluctant
        if where == "pass" and run.step == 4 and first:
            wait_until(lambda: late.bridge.read().follows or any(is_asked(w) for w in job.alive()))
        if (run.step, where) == at and first and not job.workers[WorkerId(kills)].dead:
            job.kill(kills)
        if where == "outer" and run.step == 6 and first and not kills:
            wait_until(lambda: late.bridge.read().follows)

    return happened
