"""Mutants of the protocol, each of which breaks one rule. The simulator must detect every one of them.

A mutant has a name, the rule that it breaks, and one or more edits. An edit names a function of
`orch_runtime.protocol`, a piece of its source and the replacement. An edit whose text is missing is an error, so that a
mutant cannot become a harmless no-op when the code changes. The few rules that a driver keeps by the order of its calls
are broken in the simulator's own driver.
"""

import inspect
import pkgutil
import sys
import textwrap
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import chain
from types import FunctionType
from typing import Any
from unittest import mock

# An indented line belongs to the mutant above it, and one that is indented further continues the last one.
_EDITS = """
# how a job ends on a host
ends-without-time-to-save: if a step outlasts half of the grace period, workers save the state from before it
    agent.shutdown.Shutdown.intent: self.grace_s / 2 => self.grace_s
interrupted-trains-on: an interrupted job starts no worker and ends after its current step
    agent.shutdown.Shutdown.intent: if not self._signals: => if True:

# bad hosts
bad-host-keeps-its-slots: a host that is set aside gets no workers
    leader.slot_assignment._offers: aside and machine_of(status) in aside => False
budget-before-the-verdict: a failure that would end the job sets its host aside if another can take over
    leader.bad_hosts.judge: is_last or _keeps_failing(host_failures) => _keeps_failing(host_failures)
one-host-after-another: a failure that follows its slot sets no further host aside
    leader.bad_hosts._followed: if is_open and => if False and
every-host-is-bad: a failure on most hosts is the script's
    leader.bad_hosts._is_widespread: return len(failing) > 1 and => return False and
set-aside-without-room: a host is set aside only while another can take its workers
    leader.bad_hosts._can_replace: if room >= => if True or room >=
kills-blame-the-host: a few kills from outside set no host aside
    leader.bad_hosts._keeps_failing: >= KILLS => >= REPEATS
excused-ends-the-job: an exception that the leader has excused does not end the job later
    leader.worker_lifecycle.take_in: if not is_excused(cluster_state, failure) =>
only-checkpoint-set-aside: a host stays in service while its folder may have the only copy of the state
    leader.host_failures._keep_checkpoints: if not machines <= => if True or machines <=
bad-host-keeps-its-members: members move off a host that is set aside when others have room
    leader.host_failures._vacate: if not aside or => if True or

# the main worker's duties, and set-ups
trains-without-main: no training step is reduced in a view that awaits the main worker
    worker.stepper.Stepper._next_in_view: if plan.view.awaits_main and => if False and
pauses-only-between-steps: members also pause for the main worker within a step
    worker.stepper.Stepper._next_in_view: awaits_main and => awaits_main and self.loop.stage is Stage.BETWEEN and
waits-for-main-forever: the wait for a main worker has a time limit
    leader.main_worker.limit_wait: cluster_state.job.main_timeout_s => 0.0
training-counts-as-waiting: the time limit begins when a member has paused
    leader.main_worker.limit_wait: if not (trained or => if not (True or
update-keeps-main-out: an awaited main worker joins during an update
    leader.admission._can_train: and not main_worker.is_paused(cluster_state, observed) =>
stop-waits-for-the-paused: a member that has paused before the next step has not called run.stop()
    leader.next_cluster_state._continues_after: return status.paused and => return False and
pause-is-a-hang: a paused member is not in user code
    leader.hang_detector.where: status.paused or =>
hang-outlasts-the-pause: paused members wait for one that hangs
    leader.hang_detector._has_entered: (view.awaits_main or view.awaits_joiner) and => False and
finishes-without-main: a job with duties finishes only when its main worker has completed the script
    leader.main_worker.make_up_end: if not cluster_state.main_duties: => if True:
finishes-alone-without-main: an agent without a leader reports no success after the main worker's death
    agent.shutdown.Shutdown.watch_workers: if has_died and => if False and
trains-on-after-early-stop: workers that repeat the end of a stopped training run no step
    leader.main_worker.make_up_end: if finished.stopped: => if False:
repeats-an-older-end: a repeated end has the step of the first one
    leader.main_worker.wrong_end: if last is None or => if True or
repeats-a-running-end: a new leader waits for the report on the main worker
    leader.main_worker.may_be_running: return is_alive and => return False and
old-agreement-ends-again: an end that was agreed without a leader does not outlast a rollback
    leader.worker_lifecycle._record_exits: and report.generation == cluster_state.generation =>
agent-leaves-before-main: agents stay until the main worker has completed the script
    agent.shutdown.Shutdown.is_over: and not main_worker.owes_end(cluster_state) =>
setups-skip-the-main-worker: after a rollback, set-ups wait for a main worker that is between two attempts
    worker.main_readiness.main_prepares: or cluster_state.is_rolling_back =>
last-proposal-wins: a decision never changes
    leader.decisions.take_in: decided.setdefault(name, value) => decided[name] = value
first-step-tolerates-nothing: a replacement's failed set-up does not end a job in its first step
    leader.setup_failures.is_tolerable: or is_replacement =>
setup-crashes-end-the-job: crashes before joining do not end a job that others train
    agent.worker_restarts._note_setup_crash: if is_tolerable else => if False else
agent-forgets-the-verdict: a slot is tried again even if the record of its failed set-up is lost
    agent.worker_restarts._reconcile_slot: last.is_tolerated or =>
gives-up-without-saving: a job that gives up saves its state first
    leader.replacement_limit.give_up: deferred_failure= => failure=
failed-joins-are-not-counted: a job does not wait forever for a main worker that cannot train with the others
    leader.failed_joins.take_in: if reasons else => if False else
kills-count-as-failed-joins: exits that follow the deaths of other members do not exhaust a slot
    leader.failed_joins.reset_after_other_losses: len(disturbing) > (slot in disturbing) => False
failed-joins-are-never-forgiven: a slot whose worker has trained gets all attempts again
    leader.failed_joins._reset_proven_slots: proven.__contains__ => lambda slot: False
no-main-worker-for-the-end: a main worker that could not train may still run the end of the script
    leader.failed_joins.renew_main_slot: count=0, =>
each-main-worker-restarts-the-timeout: a job stops waiting for main workers that are all lost before their first step
    leader.main_worker._waited_s: return waited_s if => return 0.0 if
late-report-resets-its-own-count: a failed join counts even if the leader has removed the worker before its exit
    leader.failed_joins.reset_after_other_losses: len(disturbing) > (slot in disturbing) => bool(disturbing)
false-promise-to-continue: a job that needs its main worker does not say that it continues without it
    leader.replacement_limit.respond: if not (slot == MAIN and needs_main): => if True:
exhausted-slot-is-retried-at-once: a slot whose workers cannot train does not keep interrupting the job
    leader.replacement_limit.delay_s: if known is None or => if True or

# stops, and code that only the main worker runs
stop-runs-the-end: a stop from outside ends the script within its loop
    worker.stepper_requests.Requests.interrupts: return self.stop and => return False and
finish-is-ignored: `orch stop --finish` lets the script run its end
    worker.stepper_requests.Requests.interrupts: self.runs_end or =>
own-vote-ends-the-script: the members decide together whether the script's end runs
    worker.stepper.Stepper._leave_inner: if interrupts else => if self.requests.interrupts(step, wanted=False) else
finish-without-main: `orch stop --finish` fails if no main worker has run the script's end
    leader.main_worker.missed_end: if cluster_state.runs_end and => if False and
returns-to-after-missed-work: the job returns to a checkpoint from before the code that was skipped
    leader.missed_work.respond: work.latest_checkpoint => 10**9
missed-work-is-forgotten: a job that cannot make up for skipped code fails at its end
    leader.next_cluster_state._finish: elif final_status is JobStatus.FINISHED: => elif False:
repeats-missed-work-forever: a job repeats the steps from one checkpoint only a few times
    leader.missed_work._obstacle: earlier >= REPEATS => False

# rollbacks
old-generation-joins: a worker that was started before a rollback never joins after it
    leader.admission.ready: status.generation == cluster_state.generation => True
    worker.member.Member._on_cluster_state: cluster_state.generation != self.generation => False
old-generation-saves: the leader lists no checkpoint of a worker that a rollback has removed
    leader.checkpoint_schedule.take_in: if received.status.generation == generation =>
old-generation-feeds: a new worker does not catch up from a member that a rollback has removed
    tests.simulator.follow.Following._ask: cluster_state.state_sources => cluster_state.view.members
reads-abandoned-checkpoints: no worker reads a checkpoint that a rollback has abandoned
    tests.simulator.saves.Saves.read: if not is_abandoned(name, self.news.rollbacks) =>

# updates
old-code-trains-on: the old code applies no step after the checkpoint of an update
    worker.update_holds.hold_of: copied >= hold.order and => False and
    leader.code_updates._save: is_written and _are_all(held, cluster_state) => is_written
switch-before-the-checkpoint: the new code starts only from the complete checkpoint at which the members are held
    leader.code_updates._save: is_written and _are_all => cluster_state.checkpoints and _are_all
held-without-a-part: if a member is lost while an update saves, a new request releases the others
    leader.code_updates._save: checkpoint_schedule.has_member_left(cluster_state) => False
trial-trains-on: the new code applies only one step before its update is done
    worker.update_holds.hold_of: steps > hold.step => steps > hold.step + 5
trial-saves: code that is on trial writes no checkpoint
    tests.simulator.script.Script._barrier: or saves.news.is_trying_update =>
trial-without-a-late-worker: a trial waits for all workers, because the code of any one may fail
    leader.code_updates.awaits_workers: min(update.workers, hosted) => 0
trial-without-the-main-worker: a trial waits for the main worker, even if that was missing at the checkpoint
    leader.code_updates.awaits_workers: lacks_main or =>
trial-ends-without-a-leader: code that is on trial does not end the job by a vote
    worker.leaderless.Leaderless.look: if is_trying_update and => if False and
done-without-a-step: an update is done only when all members have completed a step
    leader.code_updates._try: _are_all(_held(cluster_state, observed), cluster_state) => cluster_state.living_members
failed-code-stays: a failed update returns to the old code
    leader.code_updates._fail: code=update.old_code, =>
trial-fails-the-job: the failure of code that was on trial does not end the job
    leader.worker_lifecycle.reported_failures: if r.failure and r.generation == generation => if r.failure
trial-is-charged: workers of a failed trial use up no restarts, and block no slot
    agent.worker_restarts._reconcile_slot: if p.generation == cluster_state.generation =>
returns-past-the-agreement: after a difference the job returns to a checkpoint on which the members have agreed
    checkpoint.ancestry.before_difference: if step_and_view(name)[0] <= agreed_at =>
starts-over-without-checkpoints: a job whose listed checkpoints are gone fails
    leader.views._start: cluster_state.named_checkpoints[-1:] => ()
main-worker-drops-its-state: a leaving member hands its strategy state to the one that waits for its successor
    leader.views._hands_over_until: staying or awaits_successor => staying
rolls-back-without-its-log: a leader that has lost its log locates all members before it rolls back
    leader.differences.respond: if cluster_state.forgotten is not None: => if False:

# without a leader
ends-without-all-votes: without a leader, training ends only when all members have finished
    worker.leaderless.Leaderless._count: if gather.is_complete: => if True:
drift-ends-well: members that have finished with different states fail the job, also without a leader
    worker.leaderless.Leaderless._vote: if self._drifted is None else => if True else
agrees-without-the-main-worker: members do not end training by themselves while the main worker is missing
    worker.leaderless.Leaderless._vote: != MAIN for => is None for
ends-in-a-brief-outage: a brief outage of the coordinators changes nothing
    worker.leaderless.Leaderless.look: self._since + OUTAGE_S => self._since
gives-up-unsaved: a worker that gives up for lack of a leader saves its state first
    worker.leaderless.Leaderless._save_and_exit: if saved or => if True or

# the position and the hello
hello-amended: a hello names the member's whole position
    worker.member.Member._greet: Hello.of(self.me, position, => Hello.of(self.me, Position(position.applied),
applied-while-frozen: nothing is applied once the position is in a hello
    worker.stepper.Stepper.apply: if not self.view.is_open(): => if False:
state-taken-while-frozen: no state is accepted once the position is in a hello
    worker.stepper.Stepper.adopt_state: if not self.view.is_open(): => if False:
fed-after-the-hello: a joiner accepts no more data once its position is in a hello
    worker.stepper.Stepper.queue_results: if not self.catch_up.accepts_data: => if False:
follower-for-ever: a former joiner sends its hello like any other member
    worker.member.Member.handle: if self.view is not None and self._fed is None: => if False:
outer-body-not-applied: a step whose gradient went to the post-backward code counts as applied
    worker.stepper.Stepper.position: applied=self.loop.applied,
        => applied=Step(self.loop.applied - 1) if self.loop.stage is Stage.OUTER else self.loop.applied,
computing-unsaid: a hello names the shard that is being computed
    worker.stepper.Stepper.position: self.work.computing => None
pass-while-greeting: while a view forms, the script starts no pass that its hello does not promise
    worker.stepper.Stepper.position: self.work.ahead => ()
opens-before-own-hello: a group opens only when the member has delivered all hellos that it must send
    worker.member.Member._open_if_complete: or self._undelivered =>
break-while-closing-forgotten: a link that breaks while the group is being closed breaks the view
    worker.member.Member._break: MemberState.CLOSING, =>
older-view-adopted: views may be skipped and never go back
    worker.member.Member._on_view: view.number <= newest.number => view.number == newest.number
break-unsaid: a member that leaves a view because of a broken link reports it
    worker.member.Member._break: self.broken = number => pass
complaint-not-withdrawn: a report is withdrawn when the hello comes
    worker.member.Member._reached: if peer not in self.unreachable or => if True or
    worker.member.Member._open_if_complete: self.unreachable = () => reported_unreachable = ()
no-complaint: after the forming deadline a member reports which links are missing
    worker.member.Member._on_deadline: self.unreachable += added => pass
state-zero-forgotten: a member of view 1 holds State(0) even if it skipped view 1
    leader.views.install: origin = begins if fresh => origin = () if fresh

# the member tree
relay-answers-early: a relay sends nothing down before it has the values of all members
    worker.tree_gather.TreeGather.due: and self.is_complete: => and self.has_sent_up:
blames-beyond-its-neighbours: a member reports as unreachable only those to which it needs a link itself
    worker.member.Member._on_deadline: self._links.overdue(now) => (overdue := self._links.overdue(now)) and (*overdue,
        *(w for w in self.view.workers if w != self.me and w not in self.tree.neighbours(self.me)))
no-witnesses: in a view that is slow to open, members test a few others to show which side is cut off
    worker.view_plan.ViewTree.witnesses: if host != hosts[me] and => if False and
first-report-decides: a cut between hosts is judged when the other members' reports have had time to arrive
    leader.partitions.conclusive: + REPORTS_S =>
judged-without-witnesses: if a link between hosts breaks in an open view, the next view shows which side is cut off
    leader.partitions.conclusive: view.cause is not Cause.BROKEN and => False and
both-sides-lose: of a cut between hosts, only the smaller side is removed
    leader.views._pair_losers: worker in spared, => False,
silent-one-by-one: the members of a silent host are removed in one view
    leader.partitions.silence_judged_at: if now < first or => if True or
first-wave-waits-for-joiners: the first wave of hellos passes a joiner that waits for it
    worker.hello_exchange.HelloExchange.postpone: self._first.receive(self._me, ()) => pass
result-not-relayed: a member that is a step behind passes the barrier's result on to those below it
    worker.view_progress.fetch_task: informs=plan.indices_of(plan.informs) => informs=()
missing-link-unsaid: a link on demand that cannot be dialled ends the view
    worker.member.Member._on_deadline: for peer in overdue for => for peer in () for
slow-is-unreachable: a peer whose kernel answers is not reported as unreachable just because it is slow
    worker.link_deadlines.LinkDeadlines.overdue: - self._accepted => - set()

# resuming from the most advanced member
any-holder-donates: the donor is a member at the highest applied step
    worker.view_plan.make_plan: == applied] => is not None]
wrong-step-fed: the donor feeds the results of the last applied step
    worker.view_progress.send_task: return SendState(plan.step, => return SendState(Step(plan.step - 1),
state-without-stop: a transferred state records whether it is the final one
    worker.stepper.Stepper.resume_from: self.loop.end_reason = end_reason => self.loop.end_reason = ""
behind-not-fed: members that are a step behind receive that step's barrier result
    worker.view_plan.Plan.indices_of: for worker in workers => for worker in workers if worker not in self.behind
sums-that-nobody-keeps: a joiner gets the sums of a step from a member that has them
    worker.view_plan.stand: if p.keeps => if True
leaves-with-strategy-state: a leaving member first hands over the strategy state of its shards
    leader.views._hands_over_until: until if now < until else None => None
evaluations-make-strategy-state: an evaluation leaves strategy state as it is
    sharding.shard_assignment._state_at: or not position.learns =>
lost-state-claimed: strategy state that a view has declared lost is gone, also if it has arrived since
    worker.stepper.Stepper._enter_view: if shard not in lost) => )

# the shard assignment
redeal-by-own-claims: all members compute the shard assignment from all hellos
    worker.view_plan.make_plan: [positions[w] for w in view.workers]
        => [positions[w] if w == me else Position(positions[w].applied) for w in view.workers]
deal-overlaps: every shard is carried by exactly one member
    sharding.shard_assignment._ranges: range(at, at + count) => range(max(0, at - 1), at + count)
partials-dealt-away: partial sums stay with their holder
    sharding.shard_assignment.reassign_open_step: owner.setdefault(shard, i) => None
computing-dealt-away: a shard being computed stays with its worker
    sharding.shard_assignment.reassign_open_step: () if position.computing is None else (position.computing,) => ()
promised-dealt-away: a shard that is promised stays with its worker
    sharding.shard_assignment.reassign_open_step: *position.promised =>
fed-state-forgotten: a member that receives a step's results holds the strategy state of the shards that it computed
    sharding.shard_assignment._state_at: return tuple(shard for partial in position.partials for shard in partial)
        => return ()

# a step
no-barrier: every member takes part in the barrier, with or without shards
    worker.stepper.Stepper._next_in_view: step), plan.index) => step), plan.index) if self.work.computed else Wait()
sums-kept-after-a-loss: if strategy state was lost in the open step, all survivors recompute its sums
    worker.stepper.Stepper._enter_view: plan.lost if self.share.stateful and => () if self.share.stateful and
another-feeder: if strategy state can be lost with its feeder, a joiner asks no other member
    worker.catch_up.Joiner.ask: stateful and self.had is not None => False
end-kept-local: a member that does not know where training ended before still ends there with the others
    worker.stepper_requests.Requests._is_scripts_last: step + 1 >= self.end_at => False
stop-kept-local: the members end at the step that the barrier decides
    worker.stepper.Stepper._leave_inner: if stop: => if stop and self.requests.stop:
cut-by-own-order: the shard count changes only once all members have received the request
    worker.stepper.Stepper._leave_inner: present, resharding, => present, self.requests.resharding,
deal-by-own-clock: all members know the same costs
    worker.stepper.Stepper._leave_inner: applied(step, costs) => applied(step, (self.work.cost,) * len(costs))
deal-flaps: the shard assignment changes only after several consecutive barriers favour it
    sharding.shard_assignment.ShardAssignments.applied: if self._in_a_row < IN_A_ROW or not (self._has_new_cost or
        self._age >= self._rest):
        => if wanted == before:
changed-deal-moves-nothing: strategy state moves with the shards when their assignment changes
    sharding.shard_assignment.ShardAssignments.moves: return moves_between( => return () and moves_between(

# catching up
follower-greets-at-once: an admitted joiner keeps receiving results until it is close enough to the members
    worker.member.Member._freeze_if_level: if (hellos := self._hellos.first_wave) is None: => if (hellos := ()):
fed-with-a-gap: a joiner gets the results of every step
    worker.catch_up.need: missing <= 0 => missing <= 1
fed-what-nobody-keeps: a joiner that lacks more than a member keeps exits to be replaced
    worker.catch_up.need: missing == 1 => missing >= 1
left-behind-for-ever: a joiner that no member can serve exits while the others continue
    worker.catch_up.Joiner.is_left_behind: if view is None or view.number != formed: => if True:
never-told-to-join: a slot whose joiners can never keep up joins without catching up
    worker.catch_up.Drops.outpaced: >= TRIES => < 0
dropped-by-every-member: one member counts all drops of a joiner
    worker.catch_up.Joiner.ask: self._returns < RETURNS => False
rest-without-membership: a worker that is not a member does not run the code after the loops
    worker.member.Member._end: if is_joiner and not gone: => if False:
taken-in-without-a-state: a joining worker is admitted when it has caught up
    leader.admission.ready: (Phase.READY,) if members_train else => (Phase.READY, Phase.FOLLOWING) or
joins-unreached: a joining worker can reach all others in the next view
    leader.admission._in_reach: return status is not None and not others.difference(status.reached) => return True
distance-is-ignored: distant members get more time to report
    leader.network_distance.noted: if not (has_grown or has_shrunk): => if True:
begins-behind-a-firewall: the members of the first view can connect to each other
    leader.blocked_ports.connected: if host_of(member.address) in chosen => if True
mute-host-comes-first: a host that cannot open connections does not displace the others
    leader.blocked_ports.connected: len(separated[host]), host in refusing => host in refusing
begins-while-probing: the first view waits for the results of the probes
    leader.blocked_ports.are_probing: return is_spread and => return False and
joins-at-once: a slot whose links flap waits until they are stable
    leader.admission.hold_s: return 0.0 if times < 2 else => return 0.0 if True else
follower-waits-for-ever: if too few members are left to train, a joiner is admitted without catching up
    leader.admission.ready: (Phase.READY,) if members_train else (Phase.READY, Phase.FOLLOWING, Phase.DONE)
        => (Phase.READY,)

# decide
pair-drops-the-keeper: of a broken pair, the last member of the formed view stays
    leader.views._pair_losers: and loser in may_go and _has_other(survivors, loser) =>
pair-by-seniority-only: of a pair the stopped or stale one goes first
    leader.views._pair_losers: worker not in stale, => True,
pair-judged-in-doubt: a member that has just missed a heartbeat is not judged yet
    leader.views._decidable_pairs: if (t := doubtful_until(w, observed, now)) is not None => if (t := None) is not None
pair-judged-on-coming-back: a member that was away and is back gets the time to exchange hellos
    leader.failure_detector.doubtful_until: if received.back_at is not None and
        => if False and received.back_at is not None and
accuser-goes-for-the-stale: a stale member that must stay causes no eviction
    leader.views._pair_losers: if not _has_other(survivors, w) => if False
last-formed-evicted: if only silent formed members are left, they stay
    leader.views._removals: set(silent) if restart or not survivors - set(silent) else set() => set()
last-holder-leaves: the last member with the state cannot leave
    leader.views._removals: status.leaving and others => status.leaving
leavers-by-age: if all members leave, the first to go is one whose replacement the others wait for
    leader.views._has_successor: in cluster_state.wanted_slot_set => is None
leaver-gone-at-once: a leaving worker exits when the view without it is formed
    worker.member.Member._leave_if_free: if self._formed < self._left_out.number: => if False:
formed-without-a-word: a view is formed only when a member has reported in it that it holds the state
    leader.views.form: if not first and not any( => if False and not any(
gone-before-formed: a leaving worker is gone once the view without it is formed
    leader.worker_lifecycle._updated_slot: cluster_state.formed != cluster_state.view.number => False
leaver-not-taken-back: a leaving worker comes back if nobody in the view holds a state
    leader.views.next_view: (change.restart or lacking) and (back => False and (back
unheard-parted-from-who-came-back: after a leaving worker returns, no member is removed before it reports what it holds
    leader.views._removals: set(living) - reported_in_view if restarting else set() => set()
overtaken-goes-on: a worker that returned and is more than a step behind exits to be replaced
    worker.view_plan.stand: for w in late if w in rest) => for w in ())
drained-place-filled: a drained slot stays empty
    leader.next_cluster_state.ClusterState.must_leave: slot_and_incarnation(worker)[0] not in self.wanted_slot_set
        => False
    leader.commands.with_slots: drained=drained => drained=()
last-place-kept: a leaving member does not keep a waiting worker out of the view
    leader.views.next_view: sum(not leaves(m.worker, cluster_state, observed) for m in stay) => len(stay)
formed-on-arrival: a view is formed when each member holds the state
    leader.views.form: if not (first or reported or => if False and not (first or reported or
restart-parts-the-unheard: in a restart, a member of a broken pair is removed only if it has reported in this view
    leader.views._removals: may_go = reported_in_view if restart else set(living) => may_go = set(living)
restart-evicts-the-silent: without a known holder of the state, no member is removed for silence
    leader.views._removals: if restart or not survivors - set(silent) => if not survivors - set(silent)
later-life-proves-nothing: a later incarnation of a slot proves the earlier one dead
    leader.worker_lifecycle._record_incarnations: dead.append(known.worker) => pass
holders-forgotten: a restart view keeps a member that reports holding the state
    leader.views._removals: {w for w in living if holds_state(w, observed)} => set()
silence-is-death: only an agent's report makes a death certain
    leader.views.next_view: stay = [m for
        => cluster_state = replace(cluster_state, dead=tuple(dict.fromkeys((*cluster_state.dead, *change.out)))); stay
        = [m for
new-leader-evicts-at-once: a new leader waits one full period first
    leader.failure_detector._last_status_at: max(received.at, observed.leading_since) if received else
        observed.leading_since
        => received.at if received else float('-inf')
stalled-leader-accuses: the leader's clock advances by at most 100 ms per wake-up
    leader.leader_state.LeaderClock.wake: min(max(present - self._last, 0.0), CLOCK_STEP_S) => present - self._last
busy-is-silent: while its agent reports a process as running, it may be silent for longer
    leader.failure_detector.silent_at: report.state is ProcessState.RUNNING => False
busy-has-a-limit: each report that a worker is busy starts its time again
    leader.failure_detector.silent_at: max(last, observed.busy_at(worker)) => last
busy-is-late: a busy member may keep its peers waiting for its hello
    leader.failure_detector._excused_until: observed.busy_at(worker) => 0.0
busy-outlasts-the-step-timeout: the option also holds for a busy member whose position is unknown
    leader.failure_detector.busy_too_long: if not unjudged: => if True:
death-said-once: an agent reports a death until the cluster state shows the worker as gone
    agent.worker_restarts.processes_to_report: return process.alive or incarnation == newest[slot] or not
        gone(process.worker)
        => return process.alive
broken-view-stays: a broken view with no member at fault is followed by one with the same members
    leader.views._blameless: if not since: => if True:
first-word-on-a-link-counts: a broken view is replaced only once it is clear that no member is at fault
    leader.views._blameless: accused or _unheard_ends(view, observed) => False
lost-steps-unsaid: lost steps are counted
    leader.views.form: lost_steps=cluster_state.lost_steps + lost => lost_steps=cluster_state.lost_steps
lost-steps-said-twice: lost steps are counted only once
    leader.views.form: point = begins => pass
number-used-twice: one view per number
    leader.views.install: _next_number(cluster_state) => cluster_state.view.number if cluster_state.view else 1

# hang detection
last-holder-killed: a member is called stuck only if others that hold the state wait for it
    leader.hang_detector._waited_for: if waiting and => if
hung-device-kept: a worker whose device hangs is replaced by default
    leader.device_hangs.judge: for worker in hung: => for worker in ():
collective-is-blamed: a member that waits in a collective is not blamed
    leader.device_hangs.stalled_s: 0.0 if status.in_collective else =>
collective-counts-afterwards: time in a collective does not count against a device when the collective has ended
    worker.stall_clock.StallClock.update: last = Sample() => pass
hung-collective-kept: a collective that hangs without a culprit ends its view
    leader.hang_detector._check_collective: if not inside or => if True or
slow-member-ends-the-collective: a collective that waits for a member's script is left alone
    leader.hang_detector._check_collective: _is_idle(h, observed, now) and =>
last-device-killed: without a checkpoint, the last holders of the state are not killed for a device hang
    leader.device_hangs._outcome: if can_restart else => if True else
last-device-kept: with a checkpoint, the job continues even if all devices hang
    leader.device_hangs._outcome: if can_restart else => if False else
stalled-holder-counts: a member whose own device is stalled cannot take over the state
    leader.device_hangs.judge: if stalled_s(s) < STALLED_S =>
hung-joiner-kept: a worker whose device hangs is replaced even before it is a member
    leader.device_hangs.watched: , *joiners => ,
mute-is-not-stuck: a running worker that sends no status is in user code, whatever its last status shows
    leader.hang_detector.where: and not _is_unresponsive(status.worker, observed, now) =>

# several agents
life-started-twice: a number that a lost agent may have used is skipped
    leader.slot_assignment.assign: skipped = held[slot].life if slot in held else 0 => skipped = 0
superseded-heard: a worker that reports under a skipped incarnation number does not belong to the job
    leader.worker_lifecycle._record_incarnations: or is_superseded( => or False and is_superseded(
    agent.worker_restarts._superseded: if cluster_state is None or not => if True or not
unheard-trainer-evicted: a silent member stays while the others keep applying steps
    leader.failure_detector.training_unheard: if now < until and => if False and
silent-holder-replaced: a lost agent keeps a slot as long as a member may be alive in it
    leader.slot_assignment._is_free: waits = newest.state in (IncarnationState.STARTING, IncarnationState.READY)
        => waits = True
lost-place-kept: a lost agent's slot moves to another agent
    leader.slot_assignment._is_free: lost = now > _lost_at(current.agent, observed) => lost = False
main-worker-waits-for-nobody: the main worker's slot waits for another host before a worker makes room for it
    leader.slot_assignment._main_waits_until: + MAIN_S =>
ends-without-the-main-worker: after training a worker makes room for the main one, whose script may have more to do
    leader.next_cluster_state._is_main_expected: or can_make_room(cluster_state, observed, now) =>
end-needs-the-lost-host: the main worker repeats the script's end in the place of the last member
    leader.next_cluster_state._can_repeat_end: return has_enough_places and => return False and
end-waits-for-the-lost-host: a restart for the script's end gives the main worker a place at once
    leader.main_worker.restarts_for_end: return cluster_state.is_rolling_back and => return False and
starter-keeps-its-place: in a restart for the script's end, a starting worker makes room for the main one
    leader.slot_assignment._slot_to_yield: or restarts_for_end(cluster_state) =>

# checkpoints
parts-by-the-latest-view: the barrier that agrees on a checkpoint fixes who writes which part
    checkpoint.part_writers.SaveAgreement.decide: self._writers.get(ended_in) => self._writers[max(self._writers)]
part-forgotten: a member that is behind writes its part, however many views have broken since the barrier
    checkpoint.part_writers.SaveAgreement.decide: view >= ended_in => view > max(self._writers) - 4
no-order-after-a-death: if a member whose part may be missing is gone, the next checkpoint is requested at once
    leader.checkpoint_schedule.has_member_left: not {*before.workers} <= {*after.workers} => False
checkpoint-unread: if no live worker holds the state, a worker reads a checkpoint before it is admitted
    leader.admission.ready: status.applied is not None or status.starts_anew => True
begins-anew-too-soon: training starts from scratch only if no worker can read a checkpoint
    leader.views._start: return (cluster_state, report_at) if now < report_at else (_waiting_for_all(cluster_state,
        wall),
        None) => pass
silence-taken-for-nothing: a store that does not answer may have a checkpoint
    leader.views._start: if read_error or => if
goes-back-too-soon: a host that may have a newer checkpoint gets the time to boot
    leader.views._start: patience += NEWEST_PATIENCE_S => pass
begins-anew-without-a-look: if the last holder of the state dies, the others exit so that new workers read a checkpoint
    worker.member.Member._open_if_complete: view.rereads => False
checkpoint-after-the-hello: a checkpoint is discarded if the worker's hello has already reported that it has no state
    worker.stepper.Stepper.restored: not self.catch_up.accepts_data or self.catch_up.has_state => False
old-checkpoint-kept: a waiting worker that has restored a checkpoint exits when there is a newer one
    worker.catch_up_progress.CatchUp.is_outdated: self._tried_checkpoint not in checkpoints[-1:] => False
looks-for-ever: if no worker could read a checkpoint, training starts from scratch whatever happens to the first view
    leader.views.next_view: and not nobody_found_one =>
resumed-from-nothing: a worker that starts a resumed job without its checkpoint does not hold State(0)
    leader.views.install: number == 1 and not point.step => number == 1
last-state-not-saved: the last holder of the state saves it before it exits
    worker.save_before_exit.saves_alone_at: if len(members) > 1: => if True:
left-out-until-killed: a terminating worker that is left out of a view that does not form saves the state
    worker.save_before_exit.saves_alone_at: if left_out: => if False:
turn-comes-too-late: without a leader, no member waits for its turn to save longer than half of the grace period
    worker.save_before_exit.saves_alone_at: min(first + turn_s, max(first, half)) => first + turn_s
too-few-killed-early: members of a job that pauses have as much time to save the state as others
    agent.worker_restarts.reconcile: if holds_state else => if False else
saved-without-need: training continues while a successor may arrive
    worker.save_before_exit.saves_alone_at: half if has_successor else sigterm_at + min( => sigterm_at + 0 * min(
unheard-not-looked-for: the last member may have saved the state without any leader learning of it
    leader.checkpoint_schedule.take_in: checkpoints=(UNHEARD,) => checkpoints=()
gives-way-without-a-reason: an exit to be replaced is not a failure, even if no leader knows that the worker was leaving
    worker.member.Member._exit_for_replacement: Exit(EVICTED, why) => Exit(0 if self.leaving else EVICTED, why)
owners-die-unsaved: terminating members of which none can leave write checkpoints until they are killed
    leader.checkpoint_schedule._all_leave: len(cluster_state.living_members) > 1 => False
follower-before-a-newer-checkpoint: a joiner that is left alone checks whether a newer state was saved
    worker.member.Member._open_if_complete: self.returns or (self.has_caught_up and view.fresh) => self.returns
comes-back-without-looking: a worker that is taken back checks whether a newer state was saved meanwhile
    worker.member.Member._open_if_complete: returns=self.returns or => returns=False and
looks-in-a-fresh-view-only: that check also happens if another view has followed the one that took the worker back
    worker.member.Member._open_if_complete: returns=self.returns or => returns=(self.returns and view.fresh) or
waits-for-the-dead-until-it-is-killed: a terminating worker finishes alone whatever keeps it from saving the state
    worker.stepper.Stepper.is_save_blocked: not self.loop.may_end => False
left-out-in-an-evaluation: a terminating worker also finishes alone if there is already a view without it
    worker.member.Member.is_open: and not self.is_left_out =>
alone-without-a-store: a worker without a checkpoint store does not finish alone: others must take over its state
    worker.member.Member.handle: or not self.store =>
last-part-dies-with-its-writer: live members write the parts of the final checkpoint that dead members left undone
    checkpoint.part_writers.left_to: if index in gone) => if False)
last-checkpoint-dies-with-the-first: if the first member is dead, the next one completes the last checkpoint
    checkpoint.part_writers.left_to: if any(index not in gone for index in range(writers.index)): => if writers.index:
last-state-has-no-heir: a worker that joined after the last step writes the final state if no other can
    checkpoint.part_writers.SaveAgreement.heir: if not ended_in or => if True or
heir-needs-a-view: a joiner that has finished before its first view writes the final state if no other can
    checkpoint.part_writers.SaveAgreement.heir: if self._has_applied and => if False and

# mixed hardware
lineage-is-the-hardware: a joiner with a state from other hardware is not compared with the members of its own kind
    worker.lineage.Lineage.receive: self._derive(theirs.lineage, hardware, step) => theirs.lineage
half-a-copy-keeps-its-lineage: a member whose state is partly overwritten has a lineage of its own
    worker.lineage.Lineage.begin_copy: if self.stamp.lineage != source: => if False:
one-lineage-after-a-copy: after an alignment each kind of hardware has its own lineage again
    worker.lineage.Lineage.apply: if aligns and not self.is_stray: => if False:
stray-ends: a joiner that has missed the last alignment does not end training with its own state
    worker.lineage.Lineage.apply: self.is_stray = all( => self.is_stray = False and all(
foreign-initial-state: a member with other hardware receives the initial state
    worker.hello_exchange.foreign_builders: for hello in builders if => for hello in () if

# parameters with owners
state-before-the-first-step: before the first step is applied, no optimizer state can be lost
    worker.optimizer_ownership.OptimizerOwnership.enter: at_once = plan.step == 0
        => at_once = plan.step == 0 and not plan.without_state
dropped-while-it-moves: members drop optimizer state one step after the new owners have got it
    sharding.optimizer_holders.Holdings.moved: if not self._to_come: => if len(self._to_come) <= 1:
disowned-while-frozen: what a hello may have promised is not dropped
    worker.state_share.StateShare.disown: if not view.is_open(): => if False:
moves-where-a-view-begins: optimizer state moves before steps that all members begin in the same view
    worker.optimizer_ownership.OptimizerOwnership.begin_step: max(plan.step, self._begun) => self._begun
values-from-anybody: a parameter's new value comes from a member that has its optimizer state
    sharding.optimizer_holders.value_senders: min(holders[index], key= => min(range(9), key=
leaves-with-a-copy: a leaving member waits until the others have the full number of copies of its optimizer state
    leader.failure_detector.can_be_spared: worker in view.leaving or leaver.owned == nothing(leaver.owned) => True
leaver-drops-at-once: a leaving member keeps its optimizer state until it is gone
    worker.optimizer_ownership.OptimizerOwnership.enter: {*owners, *holders & leaving} => {*owners}
leaver-with-the-only-copy-stays-away: a leaving worker returns if the others lack optimizer state that it has
    leader.views.next_view: (change.restart or lacking) => change.restart
goes-on-with-less: if no member has the optimizer state of some parameter, training returns to a checkpoint
    worker.member.Member._open_if_complete: lost_count := lost( => lost_count := 0 * lost(
follower-before-checkpoint: a joiner without optimizer state exits in favour of workers that have read all of it
    worker.member.Member._open_if_complete: if lost(p.owned for p in ahead.values()) and => if False and
servers-forget: servers that were alone finish what they have begun
    worker.view_plan.make_plan: {*able, *busy} => {*able}

# the log of the only coordinator is lost
lost-log-unnoticed: a leader with a new log collects the clients' cluster states before it decides
    leader.log_recovery.Memory.hear: if not self.alone or knows( => if True or knows(
viewless-client-ignored: a client that knows only a start whose log was lost again is told the recovered state
    leader.log_recovery.Memory.hear: or cluster_state.view is None =>
decides-before-it-listens: no first view begins while a worker is in one
    leader.log_recovery.Memory.listens: return any( => return False and any(
old-log-decides-at-once: the only coordinator decides nothing until clients have had time to show that its log is old
    leader.log_recovery.Memory.listens: or now < LISTEN_S =>
known-by-revision: a leader without the log of the one before it is not believed, however high its revision
    leader.log_recovery.knows: dict(mine).get(name, -1) => mine[-1][1]
known-by-name: a leader that knows the one before it only up to an older revision is not believed
    leader.log_recovery.knows: >= revision => >= 0
longest-wait-counts: of two cluster states that have diverged, the one in which workers continued counts
    leader.log_recovery._newest: d.forgotten is None, => d.forgotten is not None,
silent-may-train-elsewhere: after a lost log, no member is removed for silence before all are in the next view
    leader.next_cluster_state.decide: elif new.forgotten is not None and => elif False and
dead-may-have-gone-over: a member that has died is left out if it is known that it had seen no forgotten view
    leader.worker_lifecycle._may_know_forgotten_view: return report.saw is None or => return False and
later-life-proves-a-death: while views may be forgotten, a later incarnation does not prove that a member has left
    leader.worker_lifecycle._record_incarnations: if cluster_state.forgotten is not None and known => if False and known
forgotten-numbers-used-again: view numbers continue above all that may have been used
    leader.views._next_number: cluster_state.forgotten[1] if => 0 if

# workers with several processes
barrier-without-agreement: local rank 0 enters a barrier only when all of its worker's processes have their sums
    tests.simulator.script.Script._reduce: yield from self._agree() => pass
state-without-agreement: a worker adopts a state only when all of its processes have their parts
    tests.simulator.script.Script._on_other_ranks: yield from self._agree() => yield 0.0

# fewer shards while workers are missing
cuts-at-once: a worker that is replaced in time does not change the shard count
    leader.recutting.recut: since + job.recut_after_s => since
never-cuts-back: the full shard count returns with the missing worker
    leader.recutting.recut: if wanted == _requested( => if wanted >= _requested(
tries-too-few-again: a shard count that has run out of memory is not requested again
    leader.recutting._rule_out: too_few=too_few, =>
backlog-hides-shards: a joiner's hello has the shard count that follows from the results that it has yet to apply
    worker.stepper.Stepper.position: shards = catch_up.resharding.shards => shards = 0
plan-ignores-fallback: a view's plan has the shard count to which a member falls back
    worker.view_plan._shards_of: if position.fallback is None else position.fallback.shards =>
computes-with-own-shards: a member whose shard count is not the plan's falls back too
    worker.stepper.Stepper._has_other_shards: is_at_plan_step and => is_at_plan_step and self.fallback is not None and
computes-after-fallback: a member that has fallen back computes nothing more
    worker.stepper.Stepper._next_in_view: or self.fallback is not None =>
fallback-leaves-untold: a member that has run out of memory stays until the others have its hello
    leader.recutting.stays_until: not received.status.fallback.is_adopted or =>
fallback-leaves-too-soon: a member that has fallen back stays until the others have adopted that plan
    leader.recutting.stays_until: status.opened != view.number => False
one-holder-in-fallback: two members keep the state until a replacement has it
    leader.recutting.stays_until: >= holders => >= 1
replacement-goes-ahead: a replacement waits until the members that have fallen back have left
    worker.stepper.Stepper._next_in_view: or plan.falls_back =>
fallback-looks-like-training: a replacement need not catch up with members that have fallen back
    leader.admission._is_any_training: or s.fallback =>

# passes
another-shard-first: shards are computed in the order assigned, because a loop over run.loader has the first one ready
    worker.step_progress.StepProgress.begin_pass: self.computing => missing = missing[::-1]; self.computing

# partitioned weights
one-barrier: a second barrier follows the update of blocks, so that no reader waits for a holder that waits for it
    tests.simulator.swarm.Swarm.course: bool(self.owners) => bool(self.owners) and not self.blocks
reads-the-newest-rows: a holder that is ahead of a reader answers from its undo records
    worker.block_commit.BlockVersions.undo_to: self.version - version => 0
reads-the-oldest-rows: a holder refuses a version for which it has no undo record
    worker.block_commit.BlockVersions.readable: <= len(self._undo) =>
barrier-before-all-pushes: a holder enters the barrier only when it has the pushes of all members
    tests.simulator.block_script.BlockScript._push: pushed |= push => pushed = pushed or push
adds-repeated-pushes: the pushes of a new view replace the staged sum
    worker.block_commit.BlockStep.stage: add([pushed => add([self.staged or {}] + [pushed
view-forgets-the-staged-sum: the staged sum outlasts its view
    tests.simulator.block_script.BlockScript._enter: super()._enter(task) =>
        self._step.staged = None; Script._enter(self, task)
reads-by-old-routes: a reader also asks members that its script does not know as holders
    tests.simulator.block_reads.BlockReads._routes: in self.members: => in () if plan else self.members:
adds-in-order-of-arrival: a holder adds gradients in the order of their shards
    worker.block_commit.BlockStep.stage: sorted(pushed) => pushed
commits-without-the-sum: a holder that has missed the pushes of a step exits
    worker.block_commit.BlockStep.can_commit: self._staged_blocks.issuperset(blocks) => True
relies-on-a-lagging-holder: no copy counts as surplus while a holder may have to exit
    worker.optimizer_ownership.OptimizerOwnership.enter: plan.indices_of(plan.lagging) => ()
joiner-claims-blocks: a worker begins without blocks
    worker.optimizer_ownership.OptimizerOwnership.__init__: () if of_blocks else =>
every-lagging-holder-exits: a lagging holder stays if its blocks are up to date
    tests.simulator.block_script.BlockScript._check_commit: if self._trip =>
        if self.versions.blocks and self.worker.id in self.steps.plan.lagging or self._trip
evicts-the-last-copy: of two members that cannot reach each other, one with the only copy of a block stays
    leader.views._pair_losers: worker in needed, => False,
silent-holder-unreported: a reader reports a holder that it cannot reach
    tests.simulator.block_reads.BlockReads._dial: worker.hop(worker.feed, LinkBroken(view, holder, True)) => pass

# planned changes of the holders of blocks
drained-holder-leaves-at-once: a drained holder stays while too few others are present
    leader.handover._retain: others < holders.needed or =>
all-drained-holders-leave-together: a holder that may leave no longer counts for the next one
    leader.handover._retain: present = others => pass
retained-holder-hands-over: a retained holder remains an ordinary member
    leader.worker_lifecycle._updated_slot: slot.worker in cluster_state.retained_set => False
leaving-holder-is-not-retained: a leaving holder stays if the process that takes its blocks dies
    leader.views._removals: is_retained or =>
holder-leaves-during-a-pause: a drained holder stays while its blocks cannot move
    leader.handover._retain: or is_paused =>
stand-in-without-room: a stand-in starts only where there is room
    leader.handover._provide_holder: and _has_room(cluster_state, observed, now) =>
stand-in-for-a-starting-holder: no stand-in starts while another holder is on its way
    leader.handover._provide_holder: _can_fill_one(vacant, cluster_state, observed, now) => False
stand-in-stays-for-ever: the stand-in leaves once the job has enough holders of its own
    leader.handover._is_stand_in_spare: own >= holders.needed or =>
stand-ins-without-limit: a drain completes although its stand-ins keep failing
    leader.handover._provide_holder: >= STAND_INS => >= 99
preempted-holder-waits: a holder does not wait for a stand-in after SIGTERM
    leader.handover._signalled: and status.leaving => and False
new-leader-sees-no-room: a new leader waits for the statuses before it waives a wait
    leader.handover._provide_holder: now > observed.leading_since + LOST_S => True
holder-keeps-main-out: no holder is retained while the main worker has nowhere to run
    leader.handover._provide_holder: has_all_statuses and MAIN => False and MAIN
stand-in-takes-the-replacements-place: a free place is reserved for a holder that must change its host
    leader.handover._has_room: now, replaced) => now, ())
outdated-lack-of-room: only a report for the present view shows that there is no room for a stand-in
    leader.handover._has_room: and s.fits_in_view == view.number =>
retained-server-hands-over-to-workers: the last server is not marked as leaving while it is retained
    leader.views._removals: if servers <= {*held_up}: => if False:
removed-stand-in-counts: a holder is retained in the view that removes its successor
    leader.handover.retained_without: cluster_state.dead_set.issuperset(removed) => True
needed-stand-in-leaves: a dismissed stand-in stays if a holder has died that cannot be replaced
    leader.handover._is_dismissed_stand_in: return _slot => return False and _slot
drops-before-the-successor: a loaded copy is dropped only when its successor is complete
    sharding.optimizer_holders.without_surplus: are_loaded or =>
first-server-takes-all: workers keep their blocks until there are servers for all copies
    tests.simulator.block_script.BlockScript._choose: plan.has_stepped => False
outrun-joiner-tries-again: the replacement of a joiner that has read too old rows joins without catching up
    worker.catch_up.skips_catching_up: return bool( => return False and bool(
joins-after-an-update: in a job with tables, a worker without state is admitted only when the members have paused
    leader.views.next_view: [] if change.restart else => [] if True else
pause-outlasts-its-joiner: training continues if the worker for which it has paused dies
    leader.views.next_view: bool(awaited) != view.awaits_joiner => bool(awaited) > view.awaits_joiner
waits-for-a-removed-server: lost copies wait only for servers that will be replaced
    leader.views.install: sum(map(is_server, cluster_state.drained)) => 0
former-member-reads-on: a worker that the last view omits reads no blocks after training
    worker.member.Member._on_cluster_state: self.is_left_out and => False and

# the end
first-done-ends: the end is committed when all members are done
    leader.next_cluster_state._all_done: None not in steps and len(steps) == 1 => bool(steps - {None})
admitted-after-the-end: no worker is admitted once one has exited with 0
    leader.admission.ready: if cluster_state.ended or cluster_state.finished is not None: => if False:
    leader.next_cluster_state.decide: new.finished is not None or (_all_done => new.finished is None and (_all_done
stop-of-one-counts: run.stop() ends training with its step only if all members call it there
    leader.next_cluster_state._stop: if all( => if any(
stop-of-a-follower-counts: a stop that a worker requested before it was a member does not set the members' last step
    leader.next_cluster_state._stop: s.opened == view.number => True
moves-in-silence: a member waiting for optimizer state reports that it continues, because the holder may wait for that
    worker.optimizer_ownership.OptimizerOwnership.begin_step: machine.share.exchange(step) => pass
wants-a-step-in-silence: a member waiting for strategy state reports that it continues, as the holder may wait for that
    worker.stepper.Stepper.begun: self.share.moving_for if => None if
end-not-taken-back: if all holders of the final state die, the job trains again
    leader.next_cluster_state._finish: and _end_is_lost(cluster_state) => and False
end-taken-back-late: the end of training is not revoked once a worker has run the rest of the script
    leader.next_cluster_state._end_is_lost: and not cluster_state.ended =>
end-before-commit: the rest of the script runs once the end is committed
    worker.stepper.Stepper.next: if self.ended: => if self.ended or self.loop.stage is Stage.DONE:
"""


@dataclass(frozen=True, slots=True)
class Edit:
    """A replacement of the text `old` by `new` in the source of the function `target`."""

    target: str
    old: str
    new: str

    def patches(self) -> list[AbstractContextManager[Any]]:
        """Return a patch that installs the edited function for each class or module that refers to it."""
        path = self.target if self.target.startswith("tests.") else f"orch_runtime.protocol.{self.target}"
        owner, _, name = path.rpartition(".")
        namespace = pkgutil.resolve_name(owner)
        original: Any = inspect.getattr_static(namespace, name)
        edited = self._edited(original)
        namespaces = [namespace]
        if not isinstance(namespace, type):  # other modules may have imported the function
            modules = [m for name, m in sys.modules.items() if name.startswith(("orch_", "tests.simulator."))]
            namespaces = [m for m in modules if vars(m).get(name) is original]
            assert namespace in namespaces, f"{owner} would keep the original {name}"
        return [mock.patch.object(each, name, edited) for each in namespaces]

    def _edited(self, original: FunctionType | property) -> Any:
        function: Any = original.fget if isinstance(original, property) else original
        source = textwrap.dedent(inspect.getsource(function))
        if source.count(self.old) != 1:
            raise LookupError(f"{self.target} has no single {self.old!r} any more: bring the mutant up to date")
        found: dict[str, Any] = {}
        code = compile(source.replace(self.old, self.new), f"<mutant of {self.target}>", "exec")
        exec(code, function.__globals__, found)  # the source is this repository's own
        return found[function.__name__]


@dataclass(frozen=True, slots=True)
class Mutant:
    rule: str  # the rule that the mutant breaks
    edits: list[Edit] = field(default_factory=list)

    @contextmanager
    def planted(self) -> Iterator[None]:
        """Apply the mutant's edits for the duration of a ``with`` block."""
        with ExitStack() as stack:
            for patch in chain.from_iterable(edit.patches() for edit in self.edits):
                stack.enter_context(patch)
            yield


def _read(text: str) -> dict[str, Mutant]:
    mutants: dict[str, Mutant] = {}
    for line in text.replace("\n        ", " ").splitlines():
        name, _, rest = line.strip().partition(": ")
        if line.startswith("    "):
            old, _, new = rest.partition(" =>")
            mutants[[*mutants][-1]].edits.append(Edit(name, old, new.lstrip()))
        elif line and not line.startswith("#"):
            mutants[name] = Mutant(rest)
    return mutants


MUTANTS = _read(_EDITS)
