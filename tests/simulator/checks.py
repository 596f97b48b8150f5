"""The promises and invariants of the protocol, which must hold after every event.

Each is checked where it could be broken: when a document is committed, a plan opened or a step applied, and at the end.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from copy import replace
from typing import TYPE_CHECKING

from orch_core.contracts.cluster_state import Cause, ClusterState, Finished, IncarnationState, View
from orch_core.contracts.ids import BEFORE_FIRST_STEP, MAIN, Shard, Step, ViewNumber, WorkerId, slot_and_incarnation
from orch_core.contracts.job import JobStatus
from orch_core.contracts.rollback import Rollback
from orch_runtime.messages.status import Phase
from orch_runtime.protocol.checkpoint.names import is_beyond
from orch_runtime.protocol.leader.recutting import STRANDED
from orch_runtime.protocol.sharding.shard_assignment import IN_A_ROW, Position, ShardAssignment
from orch_runtime.protocol.worker.hello_exchange import Hello
from orch_runtime.protocol.worker.view_plan import Plan, stand
from tests.simulator.bits import Results
from tests.simulator.course import STEP
from tests.simulator.weights import Digest
from tests.simulator.world import Violation

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation
    from tests.simulator.worker import Worker


def hold(truth: bool, promise: str) -> None:
    if not truth:
        raise Violation(promise)


class Checks:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self._begin()
        self.rollbacks: tuple[Rollback, ...] = ()
        self.left: set[WorkerId] = set()
        self.returned: set[WorkerId] = set()
        self.holders: dict[tuple[Step, Shard], set[WorkerId]] = {}
        self.shares: dict[tuple[ViewNumber, int, Step], tuple[Collection[int], ...]] = {}  # who holds each parameter
        self.given_up: set[ViewNumber] = set()  # views whose members lack some parameter's optimizer state
        self.outlived = False  # a view has gone on without any member of the formed one
        self.forgotten_steps = 0  # by a single coordinator, when nobody could tell it of them
        self.rested = 0  # workers that ran the rest of the script
        self._runs_end: dict[tuple[ViewNumber, int], bool] = {}  # by the view and the step in which training ended
        self.reshard = False  # batches, by an order
        self.finished: Finished | None = None  # the newest end that was committed, even if its log is lost

    def _begin(self) -> None:
        """What follows from the document of a job, and begins anew with that."""
        self.views: dict[ViewNumber, View] = {}
        self.plans: dict[ViewNumber, Plan] = {}
        self.hellos: dict[tuple[ViewNumber, WorkerId], Hello] = {}
        self.changed: dict[ViewNumber, tuple[Step, ShardAssignment]] = {}  # since when each view has its deal
        self.deals: dict[tuple[ViewNumber, Step], ShardAssignment] = {}
        self.furthest = BEFORE_FIRST_STEP  # applied by anybody since the last counted restart
        self.lost_steps = 0
        self.applied_shards: dict[Step, int] = {}  # the shard count with which each step was last applied

    # the document

    def committed(self, old: ClusterState | None, new: ClusterState) -> None:
        for event in new.events[len(new.events) - new.events_total + (old.events_total if old is not None else 0) :]:
            self.simulation.world.say(f"document {new.revision}: {event.kind}: {event.text}")
        self.reshard = self.reshard or new.cut is not None
        if new.finished is not None or (old is not None and old.finished is not None):
            self.finished = new.finished
        self.rollbacks = new.rollbacks
        dead = [w for w in new.dead if w in self.simulation.workers and self._takes_part(self.simulation.workers[w])]
        hold(not dead, f"only the dead are called dead, and {dead} live")
        hold(new.failure is None or self._may_fail(new), f"the job fails without a reason: {new.failure}")
        if old is None:
            return
        self.simulation.update_checks.committed(old, new)
        for partition in set(new.partitions) - set(old.partitions):
            faulty = any(self.simulation.was_faulty(end) for end in partition.ends)
            hold(faulty, f"a partition has a cause, and {partition.ends} has none")
        recalled = new.lineage != old.lineage and new.term == old.term
        hold(new.revision == old.revision + 1 or recalled, "revisions grow by one")
        for name in set(new.named_checkpoints) - set(old.named_checkpoints):
            copies = [store.whole[name] for store in self.simulation.stores.values() if name in store.whole]
            hold(not self._is_abandoned(name), f"{name} is listed, although a rollback has abandoned it")
            hold(bool(copies), f"a checkpoint counts when it is whole, and {name} is not")
            right = all(self._is_undisturbed(step, snapshot.state) for step, snapshot, _ in copies)
            hold(right, f"checkpoint {name} has the state of an undisturbed run")
        hold({*old.decisions} <= {*new.decisions} or recalled, "a decision never changes")
        hold(new.lost_steps >= old.lost_steps, "lost steps are never forgotten")
        hold(old.finished is None or new.finished is None or old.finished == new.finished, "the end is committed once")
        hold(not old.status.final, "nothing is written after the end")
        if new.finished is not None and old.finished is None:
            self._finished(new)
        if new.finished is None and old.finished is not None:
            self._taken_back(old)
        before, after = old.view, new.view
        if after is None or after == before:
            hold(after is not None or before is None, "a view does not vanish")
            return
        if recalled and self.views.get(after.number) == after:
            return  # training was over
        if old.view is None and after.number in self.views:
            self._begins_anew(after)
        hold(after.number not in self.views, f"one view per number, and {after.number} has two")
        hold(after.number == (before.number + 1 if before is not None else 1) or recalled, "numbers only grow, by one")
        hold(not old.ended and not new.ended, "nobody is admitted after an exit 0")
        self.views[after.number] = after
        if recalled:
            self.left -= {*after.workers}  # another coordinator may have put them out
        self._members(old, after)
        if before is not None and not (recalled and old.forgotten):  # nobody can have gone on there
            self._keeps(old, before, after)

    def _is_replaced(self, worker: Worker) -> bool:
        """Return whether a rollback has removed the worker, which may not know that yet."""
        return bool(self.rollbacks) and worker.member.generation < self.rollbacks[-1].generation

    def _takes_part(self, worker: Worker) -> bool:
        return worker.alive and not self._is_replaced(worker)

    def _is_abandoned(self, name: str) -> bool:
        return any(is_beyond(name, rollback.step, rollback.view) for rollback in self.rollbacks)

    def _begins_anew(self, after: View) -> None:
        """The only coordinator has lost its log, and whoever had seen a view is dead."""
        knows = [worker.name for worker in self.simulation.living() if worker.member.saw]
        hold(not knows, f"view {after.number} is another one than that which {knows} know")
        self.forgotten_steps += self.lost_steps + self.furthest - BEFORE_FIRST_STEP
        self._begin()

    def _members(self, old: ClusterState, after: View) -> None:
        before = old.view.workers if old.view is not None else ()
        places = [slot_and_incarnation(w)[0] for w in after.workers]
        hold(len(set(places)) == len(places), f"one life of each place: {after.workers}")
        hold(bool(after.workers), "a view has members")
        replaced = [w for w in after.workers if w not in before and self._is_replaced(self.simulation.workers[w])]
        hold(not replaced, f"{replaced} join, although they were started before a rollback")
        for worker in self.left & set(after.workers):
            self._returns(worker, old, after)
        for worker in before:
            if worker not in after.workers:
                self.left.add(worker)
                self._blamed(worker, old, after)

    def _returns(self, worker: WorkerId, old: ClusterState, after: View) -> None:
        """A worker that has left a view never returns, unless it has not exited yet and no other one seems to have a
        state, or all of it. Whether its state is too old to be used shows when the hellos are in: see `opened`."""
        hold(after.fresh or bool(self.simulation.swarm.owners), f"{worker} returns, and that is no restart")
        on_its_way = any(p.worker == worker and p.state is IncarnationState.LEAVING for p in old.places)
        hold(on_its_way, f"{worker} returns, and was not on its way")
        self.left.discard(worker)
        self.returned.add(worker)

    def _blamed(self, worker: WorkerId, old: ClusterState, after: View) -> None:
        process = self.simulation.workers[worker]
        fair = not self._takes_part(process) or process.member.leaving or self.simulation.was_faulty(process.host)
        others = [self.simulation.workers[w] for w in after.workers]
        fair = fair or any(not other.alive for other in others)  # dead, and not reported yet
        # Where training begins anew, who is heard and has no state goes rather than one that may have the last state.
        # The same holds in the first view of a resumed job, for one that may alone have read the checkpoint.
        is_beginning = old.is_starting_over or (bool(old.resumed_at) and not old.formed)
        fair = fair or (is_beginning and any(self.simulation.was_faulty(other.host) for other in others))
        hold(fair, f"nobody is blamed without a reason, and {worker} was: {after.reason}")

    def _keeps(self, old: ClusterState, before: View, after: View) -> None:
        formed = set(old.formed_members)
        if formed & set(after.workers):
            back = formed & set(after.workers) - set(before.workers)
            hold(not after.fresh or bool(back) or old.is_starting_over, "a view with a formed member is not fresh")
            return
        living = [w for w in formed if w in before.workers and self._takes_part(self.simulation.workers[w])]
        hold(not living, f"view {after.number} keeps none of the formed {sorted(formed)}, and {living} live")
        workers = self.simulation.workers
        worthless = BEFORE_FIRST_STEP if before.fresh and before.number > 1 else None  # it has just begun anew
        stands = {w: workers[w].script.steps.position.applied for w in {*before.workers, *after.workers}}
        holding = [w for w in before.workers if self._takes_part(workers[w]) and stands[w] not in (None, worthless)]
        kept = [w for w in after.workers if stands[w] not in (None, worthless)]  # also one that has just died
        hold(bool(kept) or not holding, f"view {after.number} keeps none of {holding}, who hold a state")
        hold(after.fresh or any(stands[w] is not None for w in after.workers), "a view without a state is fresh")
        hold(not after.fresh or after.cause is Cause.RESTART, "a fresh view is a counted restart")

    def _finished(self, new: ClusterState) -> None:
        assert new.finished is not None
        assert new.view is not None
        assert new.finished.cursor is not None
        steps = new.finished.steps
        workers = [self.simulation.workers[w] for w in new.view.workers]
        early = [w.name for w in workers if w.alive and w.script.phase is not Phase.DONE]
        hold(not early, f"the end is committed when all members are done, and {early} are not")
        right = self._is_undisturbed(new.finished.cursor.step(steps), int(new.finished.digest))
        hold(right, "the end has the bits of an undisturbed run")
        swarm = self.simulation.swarm
        if swarm.stop_at is None and not new.stop:
            hold(steps == swarm.steps, f"the job has {swarm.steps} steps, and ended after {steps}")
        if new.end_at is not None and not new.stop:
            there = self.simulation.course.number(new.end_at) if new.end_at else new.rollbacks[-1].step
            hold(steps == there, f"a job that ended once ends there again: {there}, not {steps}")
        hold(steps <= swarm.steps, f"the job has {swarm.steps} steps, and ended after {steps}")

    def _taken_back(self, old: ClusterState) -> None:
        assert old.view is not None
        through = [w for w in old.view.workers if self.simulation.workers[w].exit_code == 0]
        if self.simulation.swarm.duties:
            through = [w for w in through if slot_and_incarnation(w)[0] == MAIN]
        hold(not through, f"an end is not taken back once {through} went through all of the script")
        living = [w for w in old.view.workers if self.simulation.workers[w].alive]
        hold(not living, f"an end is not taken back while {living} hold it")

    # views

    def hello(self, worker: Worker, hello: Hello) -> None:
        key = (worker.member.saw, worker.id)
        hold(self.hellos.setdefault(key, hello) == hello, f"a hello is never amended: {hello}")

    def opened(self, worker: Worker, plan: Plan) -> None:
        world, number = self.simulation.world, plan.view.number
        world.say(
            f"{worker.name} opens view {number} at step {plan.step}: donor {plan.donor}, behind {plan.behind}, "
            f"without state {plan.without_state}, deal {plan.first_assignment}"
        ) if world.trace is not None else None
        first = number not in self.plans
        theirs = replace(self.plans.setdefault(number, plan), me=plan.me, returns=plan.returns)
        hold(theirs == plan, f"all members of view {number} have one plan")
        if not first or self._is_replaced(worker):
            return
        if self.rollbacks and all(view <= self.rollbacks[-1].view for view in self.plans if view != number):
            back_to = self.rollbacks[-1].step
            begins = self.simulation.course.number(plan.step)
            hold(begins <= back_to, f"view {number} begins with step {begins}, after a rollback to {back_to}")
        self._dealt(plan.first_assignment, plan)
        self._dealt(plan.next_assignment, plan)
        said = {w: self.hellos[number, w].position for w in plan.view.workers}
        applied = {p.applied for p in said.values() if p.applied is not None}
        if plan.view.fresh and plan.step == 0:
            applied |= {BEFORE_FIRST_STEP}
        hold(max(applied) - min(applied) <= 1, f"positions in one view differ by at most one step: {said}")
        hold(max(applied) == plan.step - 1, "a view goes on from the most advanced")
        members = [self.simulation.workers[w].member for w in plan.view.workers]
        if plan.view.fresh and not any(member.returns or member.has_caught_up for member in members):
            self._remembers(plan)
        cluster_state = self.simulation.register.cluster_state
        anew = plan.view.fresh or (cluster_state is not None and cluster_state.may_have_lost_steps)
        anew = anew or (len(self.plans) == 1 and bool(self.simulation.spec.resume))  # its first view never opened
        self.outlived = self.outlived or anew
        if anew and number == max(self.plans):  # one that slept may open an old view, and goes at once
            course = self.simulation.course
            self.lost_steps += max(0, course.number(self.furthest + 1) - course.number(plan.step))
            self.furthest = Step(plan.step - 1)
        hold(plan.step >= self.furthest, f"no step is lost: step {self.furthest} was applied, {plan.step} is open")
        for move in plan.first_moves:
            held = {w for w, p in said.items() if move.shard in self._state_of(w, p, plan.step)}
            if move.source is None:
                hold(not held or plan.view.fresh, f"the state of shard {move.shard} is lost, and {held} hold it")
            else:
                hold(move.source in held, f"{move.source} sends the state of shard {move.shard}, {held} hold it")

    def _remembers(self, plan: Plan) -> None:
        """Training begins with the newest checkpoint that a member can read, also if no leader has heard of it."""
        cluster_state = self.simulation.register.cluster_state
        if cluster_state is None or cluster_state.finished is not None or not cluster_state.checkpoints:
            return
        stores = {self.simulation.workers[w].saves.number for w in plan.view.workers}
        whole = [one for number in stores for one in self.simulation.stores[number].whole.items()]
        known = [saved[0] for name, saved in whole if not self._is_abandoned(name)]
        newest = max(known, default=Step(0))
        begins = f"view {plan.view.number} begins with step {plan.step}"
        hold(plan.step >= newest, f"{begins}, and a checkpoint has {newest}")

    def _state_of(self, worker: WorkerId, position: Position, step: Step) -> set[Shard]:
        """The shards whose state a member has when `step` begins: what it computed in the step before, or got since."""
        learns = self.simulation.course.trip(step - 1) == STEP
        if position.applied == step - 1 or (position.applied == step - 2 and not learns):
            return set(position.shard_state)
        if position.applied == step - 2:
            return {shard for (at, shard), who in self.holders.items() if at == step - 1 and worker in who}
        return set()

    def _dealt(self, dealt: ShardAssignment, plan: Plan) -> None:
        carried = sorted(shard for shards in dealt for shard in shards)
        hold(carried == list(range(len(carried))), f"every shard has one carrier: {dealt}")
        known = len(carried) == self.simulation.swarm.shards or self.simulation.is_resharded
        hold(known, f"a batch is cut into {self.simulation.swarm.shards} shards: {dealt}")
        hold(len(dealt) == len(plan.view.members), "each member has a part of the deal")

    # steps

    def pass_started(self, worker: Worker, step: Step, shard: Shard, shard_state: set[Shard]) -> None:
        hold(worker.script.steps.fallback is None, f"{worker.name} begins a pass after it has fallen back")
        if self.simulation.swarm.stateful and step > 0 and not self.simulation.restarted:
            lost = worker.script.steps.plan.lost if worker.script.steps.plan is not None else ()
            hold(shard in shard_state or shard in lost, f"{worker.name} lacks the state of shard {shard}")

    def foreseen(self, worker: Worker, shard: Shard, plan: Plan | None, expected: Shard) -> None:
        """`expected`: what a trip of an ordinary loop got samples of, in that plan's view."""
        if plan is worker.script.steps.plan:
            asked = f"it is asked for {shard} first"
            hold(shard == expected, f"{worker.name} has computed shard {expected} in vain: {asked}")

    def held(self, worker: Worker, step: Step, shard: Shard) -> None:
        self.holders.setdefault((step, shard), set()).add(worker.id)

    def applied(self, worker: Worker, plan: Plan, results: Results, shards: int) -> None:
        step = results.step
        stop = " (stop)" if results.stop else ""
        self.simulation.world.say(f"{worker.name} applies step {step} in view {plan.view.number}{stop}")
        self.simulation.update_checks.applied(worker, plan, step)
        if self._is_replaced(worker) and max(self.plans) > self.rollbacks[-1].view:
            return  # it trains on behind a partition
        if plan.view.fresh and step == plan.step > 0 and step > self.furthest:
            self._remembers(plan)
        self.right(worker, results, shards)
        hold(step <= self.furthest + 1, f"{worker.name} applies step {step}, a step ahead of everybody's next")
        self.furthest, self.applied_shards[step] = max(self.furthest, step), shards
        hold(worker.script.steps.fallback is None, f"{worker.name} applies step {step} after it has fallen back")
        mine = {loss for loss in worker.script.losses if loss[0] < step}
        for other in plan.view.workers:
            script = self.simulation.workers[other].script
            kept, theirs = script.kept, script.steps.position.applied
            if kept is not None and kept.step >= step - 1:
                same = kept.step != step or (kept.digest in (results.digest, None) and kept.anew == results.anew)
                hold(
                    same and {loss for loss in script.losses if loss[0] < step} == mine,
                    f"all members apply one sum of each step, and {worker.name} and {other} have sums for which the "
                    f"strategy state of other shards was lost",
                )
            near = step < plan.step if theirs is None else theirs >= step - 1  # fed while another waits for the state
            hold(near, f"{worker.name} applies step {step} while {other} of its view is at {theirs}")

    def right(self, worker: Worker, results: Results, shards: int) -> None:
        step, bits, state = results.step, self.simulation.bits, worker.script.state
        hold(self._is_undisturbed(step, state), f"{worker.name} has another State({step})")
        right = bits.expected(step, state, shards)
        hold(results.digest == right, f"{worker.name} applies another result of step {step}")

    def _is_undisturbed(self, step: int, state: Digest) -> bool:
        """Where batches were cut anew, members are compared with each other instead."""
        return self.simulation.is_resharded or state == self.simulation.bits.undisturbed(step)

    def nothing_in_vain(self, worker: Worker, step: Step, others: set[Shard]) -> None:
        plan = worker.script.steps.plan
        assert plan is not None
        if self.returned.isdisjoint(plan.view.workers):  # its shards went to others when it left
            hold(not others, f"no shard is computed twice: {worker.name} holds {others} of step {step}")

    def took(self, worker: Worker, how: str, step: Step, state: Digest) -> None:
        self.simulation.world.say(f"{worker.name} {how} State({step})")
        hold(self._is_undisturbed(step, state), f"{worker.name} {how} another State({step})")

    def dealt(self, plan: Plan, step: Step, deal: ShardAssignment) -> None:
        first = self.deals.setdefault((plan.view.number, step), deal)
        hold(deal == first, f"all members have one deal of step {step} in view {plan.view.number}: {first} and {deal}")
        self._dealt(deal, plan)
        at, before = self.changed.get(plan.view.number, (Step(step - IN_A_ROW), deal))
        reshard = sum(map(len, before)) != sum(map(len, deal))
        if before != deal and not reshard:
            is_steady = step - at >= IN_A_ROW or at <= plan.step + 1
            hold(is_steady, f"a deal does not flap: it changed at {at}, and at {step}")
        if before != deal or plan.view.number not in self.changed:
            self.changed[plan.view.number] = (step, deal)

    # parameters with owners

    def updates(self, worker: Worker, step: Step) -> None:
        """An optimizer is about to be stepped, before the exchange of new values that is `step`."""
        script, simulation = worker.script, self.simulation
        if simulation.is_resharded:
            return
        before = simulation.bits.undisturbed_kept(step - 1)
        stale = [i for i in script.ownership.held if script.weights.kept.get(i) != before.get(i)]
        hold(not stale, f"{worker.name} updates parameters {stale} with an optimizer state that is old or missing")

    def shared(self, plan: Plan, step: Step, holders: Sequence[Collection[int]]) -> None:
        """New values are exchanged. One that has to end may finish this alone, in what is left of its view."""
        key = plan.view.number, len(plan.view.members), step
        first = self.shares.setdefault(key, tuple(holders))
        hold(first == tuple(holders), f"all members know the same holders in step {step}: {first} and {holders}")
        hold(all(holders), f"every parameter has a holder in step {step}: {holders}")

    def gives_up(self, worker: Worker) -> None:
        """It gives way, because nobody is said to have the optimizer state of some parameter. Some may have been put
        out of the view, because they did not answer."""
        view = worker.member.view
        assert view is not None
        if view.number in self.given_up:
            return  # who has what it lacked may have gone for the same reason
        self.given_up.add(view.number)
        having = [w for w in self.simulation.living() if w is worker or not self.simulation.was_faulty(w.host)]
        if self.simulation.swarm.blocks:  # the members cannot use the blocks of a holder that they have overtaken
            overtaken = stand({w: self.hellos[view.number, w].position for w in view.workers}).overtaken
            having = [w for w in having if w.id not in overtaken]
        kept = {index for other in having for index in other.script.weights.kept}
        hold(
            len(kept) < len(worker.script.weights.values),
            f"{worker.name} gives way, although {[w.name for w in having]} have all optimizer state",
        )

    def drops(self, worker: Worker, index: int) -> None:
        """Its optimizer state of a parameter."""
        plan = worker.script.steps.plan
        assert plan is not None
        others = [self.simulation.workers[w] for w in plan.view.workers if w != worker.id]
        kept = any(index in other.script.ownership.held or not other.alive for other in others)
        hold(kept, f"{worker.name} drops the optimizer state of parameter {index}, and nobody else has it")

    def drops_block(self, worker: Worker, block: int) -> None:
        """Check that another copy remains, and not only on a member that must exit because it has missed a step."""
        plan = worker.script.steps.plan
        assert plan is not None
        others = [self.simulation.workers[w] for w in plan.view.workers if w != worker.id]
        reliable = [w for w in others if w.id not in plan.lagging or w.script.steps.loop.next_step >= plan.step]
        kept = any(block in other.script.ownership.held or not other.alive for other in reliable)
        hold(kept, f"{worker.name} drops block {block}, and no member that can continue has it")

    # the end

    def agreed(self, worker: Worker) -> None:
        """Check an end of training that a member has reached without a leader."""
        result, members = worker.exit_report.result, worker.exit_report.members
        assert result is not None
        assert result.cursor is not None
        cluster_state = self.simulation.register.cluster_state
        holders = {*members, *(cluster_state.formed_members if cluster_state else ())}
        others = [self.simulation.workers[w] for w in sorted(holders)]
        early = [w.name for w in others if w.alive and w.script.phase is not Phase.DONE]
        hold(not early, f"{worker.name} ends training without a leader, and {early} are not done")
        right = self._is_undisturbed(result.cursor.step(result.steps), int(result.digest))
        drifted = [w.name for w in others if w.script.phase is Phase.DONE and w.script.state != worker.script.state]
        hold(right and not drifted, "an end without a leader has the bits of an undisturbed run, on all members")
        hold(any(slot_and_incarnation(w)[0] == MAIN for w in members), "an end without a leader has the main worker")
        self.finished = self.finished or result

    def rest(self, worker: Worker) -> None:
        """The script's code after the loops runs."""
        finished = self.finished
        hold(finished is not None, f"{worker.name} runs the rest before the end")
        assert finished is not None
        same = str(worker.script.state) == finished.digest
        hold(same, f"{worker.name} goes on with another state than the end's")
        self.simulation.update_checks.rest(worker)
        self._runs_end_rightly(worker, finished)
        self.rested += 1

    def _runs_end_rightly(self, worker: Worker, finished: Finished) -> None:
        """Check that the code after the loops runs on all members or on none, and only if the user wants that."""
        swarm, script = self.simulation.swarm, worker.script
        agreed = self._runs_end.setdefault((worker.member.saw, finished.steps), script.runs_end)
        hold(script.runs_end == agreed, f"all members agree on whether the script's end runs, but not {worker.name}")
        cluster_state = self.simulation.register.cluster_state
        is_ordered = cluster_state is not None and cluster_state.runs_end
        has_stopped_itself = swarm.stop_at is not None and finished.steps > swarm.stop_at
        is_trained = finished.steps == swarm.steps or has_stopped_itself or worker.code.has_no_step
        if script.runs_end:
            hold(is_trained or is_ordered, f"{worker.name} runs the script's end after a stop, without --finish")
        else:
            hold(script.steps.requests.stop or bool(cluster_state and cluster_state.stop), "only a stop ends a script")
            hold(not is_ordered, f"{worker.name} skips the script's end in spite of --finish")

    def _may_fail(self, cluster_state: ClusterState) -> bool:
        """Return whether a store is silent, or the worker in the only slot has fallen back and can save nothing."""
        is_stranded = cluster_state.failure is not None and cluster_state.failure.message == STRANDED
        if is_stranded and len(cluster_state.wanted_slots) == 1 and not self.simulation.swarm.save_every_s:
            return True
        if self.simulation.duty_checks.explains_failure(cluster_state) or self._are_checkpoints_elsewhere(
            cluster_state
        ):
            return True
        return self.simulation.may_fail or not all(store.answers for store in self.simulation.stores.values())

    def _are_checkpoints_elsewhere(self, cluster_state: ClusterState) -> bool:
        """Return whether the job cannot restart, because only the stores of slots that it has given up have any."""
        failure, simulation = cluster_state.failure, self.simulation
        if failure is None or not failure.message.startswith("no worker can read a checkpoint"):
            return False
        filled = {number for number, store in simulation.stores.items() if store.whole}
        in_reach = {one.saves.number for one in simulation.workers.values() if one.place in cluster_state.wanted_slots}
        return bool(filled) and filled.isdisjoint(in_reach) and not cluster_state.living_members

    def ended(self) -> None:
        cluster_state = self.simulation.register.cluster_state
        assert cluster_state is not None
        if self.simulation.ends_without_leader:
            finished = any(agent.outcome is JobStatus.FINISHED for agent in self.simulation.agents)
            hold(self.rested > 0 or not finished, "an agent reports a finished job, and nobody ran the rest")
            return
        if self.simulation.is_given_up:
            living = [worker.name for worker in self.simulation.living() if worker.member.saw]
            hold(not living, f"the job is given up, and {living} train")
            return
        if cluster_state.stop == "interrupted":
            saved = [step for store in self.simulation.stores.values() for step, *_ in store.whole.values()]
            kept = max(saved, default=0) > self.furthest
            hold(kept, f"an interrupted job has saved what it did: step {self.furthest}, not only {saved}")
            return
        if self.simulation.has_begun_anew or (cluster_state.failure is not None and self._may_fail(cluster_state)):
            return
        hold(
            cluster_state.status in (JobStatus.FINISHED, JobStatus.STOPPED),
            f"the job ends well, not {cluster_state.status}",
        )
        if cluster_state.finished is None:
            hold(bool(cluster_state.stop), "a job without an end was asked to stop")
            return
        hold(self.rested > 0, "somebody ran the rest of the script")
        if self.simulation.swarm.save_every_s and not self.simulation.swarm.owners:
            self._last_state_is_saved(cluster_state.finished)
        were = self.lost_steps + self.forgotten_steps
        hold(cluster_state.lost_steps <= were, f"{cluster_state.lost_steps} steps said to be lost, {were} were")
        if not self.simulation.restarted and not self.outlived:
            hold(cluster_state.lost_steps == 0 and self.lost_steps == 0, "no lost step")

    def _last_state_is_saved(self, finished: Finished) -> None:
        assert finished.cursor is not None
        saved = {step for store in self.simulation.stores.values() for step, *_ in store.whole.values()}
        last = finished.steps + finished.cursor.evaluations
        hold(last in saved, f"the last checkpoint has the end's state, State({last}), and there are {sorted(saved)}")
