"""The analysis of what slows a job down: where a step spends time besides computing gradients, largest cost first.

All workers end a step together, so the *busiest* worker determines its duration. That is the worker that waits least
for the others when gradients are exchanged. Each cost is given as a fraction of that worker's time. Removing a fraction
s raises the job's speed by at most s / (1 - s) (Amdahl's law).

Times are measured on the CPU thread that runs the script. A GPU works asynchronously, so that thread waits for the
GPU's computation during the gradient exchange. On such devices the exchange therefore counts as computing time, unless
the workers have timed it separately and found it slow.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from orch_core.contracts.cluster_state import ClusterState, IncarnationState
from orch_core.contracts.ids import WorkerId, is_server, slot_and_incarnation
from orch_core.contracts.insight import Insight
from orch_runtime.host_summary import is_straggler
from orch_runtime.messages.status import Progress, WorkerProgress
from orch_runtime.messages.step_profile import StepProfile
from orch_runtime.protocol.exchange_limits import Exchange
from orch_runtime.protocol.leader import blocked_ports
from orch_runtime.protocol.sharding.shard_assignment import MOST_SHARDS, initial_assignment

NOTABLE_SHARE = 0.15  # a smaller cost is named only if it is the largest
EFFICIENT_SHARE = 0.75  # of a step, spent on computing gradients
SHORT_PASS_MS = 5.0  # shorter passes differ by chance
SHORT_LOAD_MS = 2.0  # a loader process needs about as long to hand a batch over
SHORT_EXCHANGE_MS = 10.0  # a shorter exchange consists of overhead, which compression does not reduce
LEAST_SAMPLES = 2  # in a process's part of a shard, as BatchNorm needs
UNCOMPRESSED = ("allreduce", "paramserver")
READ_BATCHES = (
    "prepare the samples before training, or give the data set's class `__getitems__` and `reads_batches = True`"
)
LARGER_BATCH = "use a larger batch, so that fewer steps cover the same samples"
NO_CHANGE = "no change is needed"

SHARDS_PER_WORKER = (2, 3, 4, 6)  # multiples of the workers still divide evenly if the speeds become equal
LEAST_PASS_MS = 5.0  # a shorter pass consists of overhead, which does not shrink with its samples
LEAST_GAIN = 0.15  # of the passes and the exchange
NEARLY_BEST = 1.1


def is_measured(cluster_state: ClusterState, progress: Progress) -> bool:
    """Return whether all training workers have reported how they spend the time of a step in the current view.

    For some seconds after a change of members, workers still report how long steps took with the earlier members.
    """
    views = None, None if cluster_state.view is None else cluster_state.view.number
    profiles = [row.profile for row in _members(progress)]
    return bool(profiles) and all(one is not None and one.step_ms > 0 and one.view in views for one in profiles)


def insights(cluster_state: ClusterState, progress: Progress | None) -> list[Insight]:
    """Return advice for the user on what slows the job down most, or a single note that the job is efficient.

    The list is empty until the workers have reported their timings.
    """
    if progress is None or not is_measured(cluster_state, progress):
        return []
    machines = {agent.host: agent.machine for agent in progress.agents}  # each `orch worker` has a host name of its own
    members = [replace(row, host=machines.get(row.host) or row.host) for row in _members(progress)]
    batch_size = 0 if progress.training is None else progress.training.batch_size
    kept_out = next((row for row in progress.workers if row.doing.startswith(blocked_ports.KEPT_OUT)), None)
    return _Analysis(cluster_state, members, batch_size, kept_out).insights()


class _Analysis:
    """An analysis of the members' step profiles, which finds the activities that slow the job down most."""

    def __init__(
        self,
        cluster_state: ClusterState,
        members: list[WorkerProgress],
        batch_size: int,
        kept_out: WorkerProgress | None,
    ) -> None:
        self._kept_out = kept_out  # a worker with a blocked port
        self._job = cluster_state.job
        self._batch_size = batch_size  # 0 if unknown
        self._wanted = cluster_state.wanted
        self._starting = sum(
            slot.state in (IncarnationState.STARTING, IncarnationState.READY) and not is_server(slot.worker)
            for slot in cluster_state.places
        )
        self._members = members
        self._profiles: dict[WorkerId, StepProfile] = {row.id: row.profile for row in members if row.profile}
        busiest_row = min(members, key=lambda row: self._profiles[row.id].sync_ms)
        busiest = self._profiles[busiest_row.id]
        self._busiest_shards = len(busiest_row.shards)
        self._shards = sum(len(row.shards) for row in members)
        self._is_exchange_timed = bool(busiest.cores) or cluster_state.has_slow_exchange
        if not self._is_exchange_timed:
            busiest = replace(busiest, passes_ms=busiest.passes_ms + busiest.sync_ms, sync_ms=0.0)
        self._busiest = busiest

    def insights(self) -> list[Insight]:
        crowded = sorted(self._crowded_hosts(), key=_share)[-1:]
        # Workers that share a core look slow and wait for each other, so those findings would only repeat that one.
        stragglers = [] if crowded else [*self._straggler()]
        missing = [*self._missing_workers()]
        uneven = [] if crowded or stragglers or missing else [*self._uneven_shards()]
        waiting = crowded or [*stragglers, *uneven, self._exchange()]
        costs = [*waiting, *self._idle_workers(), *self._script_costs()]
        costs.sort(key=_share, reverse=True)
        notable = [cost for cost in costs if _share(cost) >= NOTABLE_SHARE or cost.kind == "idle-workers"]
        if missing:  # first, because the job was not meant to run like this, and the other costs may be its effects
            return [*missing, *notable]
        computing = self._busiest.passes_ms / self._busiest.step_ms
        if notable or computing < EFFICIENT_SHARE:
            return [cost for cost in costs if cost in notable or cost is costs[0]]
        largest = costs[0]
        title = "The job is efficient" if self._is_exchange_timed else "The accelerators rarely wait for the script"
        work = "computing gradients" if self._is_exchange_timed else "computing and exchanging gradients"
        evidence = f"{work} takes {computing:.0%} of the time; as the largest other cost, {largest.evidence}"
        return [Insight("efficient", "job", "info", title, evidence, largest.gain, NO_CHANGE, largest.figures)]

    def _script_costs(self) -> Iterator[Insight]:
        busiest = self._busiest
        loaders = "give the loader `num_workers=2` or more, or make the data set's transform cheaper"
        yield self._cost(
            "input-bound",
            "Steps wait for data",
            "loading the samples",
            busiest.data_ms,
            loaders if busiest.data_ms > SHORT_LOAD_MS else READ_BATCHES,
        )
        yield self._cost(
            "optimizer-bound",
            "The optimizer step takes long",
            "the loop's code outside the forward and backward passes, such as optimizer.step() and logging,",
            busiest.optimizer_ms,
            f"give the optimizer `fused=True`, do less after the backward pass, or {LARGER_BATCH}",
        )
        # A checkpoint is skipped while the last one is being written, so a somewhat longer interval may change nothing.
        interval_s = self._job.checkpoint_every_steps * busiest.step_ms / 1000 or self._job.checkpoint_every_s
        interval = f"{max(1, math.ceil(10 * interval_s / 60))}m"
        yield self._cost(
            "checkpoint-bound",
            "Checkpoints slow training down",
            "copying and writing the state",
            max(profile.checkpoint_ms + profile.writer_wait_ms for profile in self._profiles.values()),
            f"save less often, as with `--checkpoint-every {interval}`; a dead worker costs no step either way",
        )
        yield self._cost(
            "between-steps",
            "The script is busy between its steps",
            "the work between two steps, such as evaluating, saving or fetching the next batch,",
            busiest.between_ms,
            "evaluate and save less often, or use loader processes; `orch stacks` shows what the workers are doing",
        )

    def _exchange(self) -> Insight:
        sync_ms = self._busiest.sync_ms
        activity = "exchanging" if len(self._members) > 1 else "collecting"
        title = f"{activity.capitalize()} gradients takes long"
        exchange = self._between_hosts()
        action = LARGER_BATCH
        if exchange is not None and exchange.is_latency_bound:
            action += ", or use hosts that are closer together; compression would not help"
        elif exchange is not None and exchange.gains_from_compression and self._job.sync in UNCOMPRESSED:
            action += ", or compress the gradients with `--sync quantized`"
        cost = self._cost("communication-bound", title, f"{activity} the gradients", sync_ms, action)
        if exchange is None or not exchange.round_trip_s:
            return cost
        figures = {**cost.figures, "round_trip_s": round(exchange.round_trip_s, 6)}
        return replace(cost, evidence=cost.evidence + exchange.describe_latency(), figures=figures)

    def _between_hosts(self) -> Exchange | None:
        """Return the measurements of the gradient exchange, or None if it is short or stays on one host."""
        hosts = len({row.host for row in self._members})
        if hosts == 1 or self._busiest.sync_ms <= SHORT_EXCHANGE_MS:
            return None
        round_trip_ms = max(profile.round_trip_ms for profile in self._profiles.values())
        return Exchange(self._busiest.sync_ms / 1000, round_trip_ms / 1000, self._busiest.gradient_bytes, hosts)

    def _straggler(self) -> Iterator[Insight]:
        working = [row for row in self._members if row.pass_ms and self._profiles[row.id].has_samples]
        if len(working) < 2:
            return
        *others, slowest = sorted(working, key=lambda row: row.pass_ms)
        usual_ms = statistics.median(row.pass_ms for row in others)
        if slowest.pass_ms < SHORT_PASS_MS or not is_straggler(slowest.pass_ms, usual_ms):
            return
        even_passes = math.ceil(sum(len(row.shards) for row in working) / len(working))
        lost_ms = self._busiest.data_ms + self._busiest.passes_ms - even_passes * usual_ms
        slot, _ = slot_and_incarnation(slowest.id)
        action = f"end other programs on {slowest.host}, or restart the worker with `orch drain {slot} --replace`"
        action += ", which helps only if its process is slow and not its host"
        if (balance := self._better_balance(working)) is not None:
            action = f"{self._resharding(balance)}. If {slowest.id} should be as fast as the others, {action}"
        cost = self._cost(
            "straggler",
            f"{slowest.id} is slower than the others",
            f"waiting for {slowest.id}, whose passes are {slowest.pass_ms / usual_ms:.1f} times as long as usual,",
            max(0.0, lost_ms),
            action,
        )
        advised = {} if balance is None else {"advised_shards": balance.shards}
        yield replace(cost, subject=slowest.id, figures={**cost.figures, **advised})

    def _better_balance(self, working: list[WorkerProgress]) -> Balance | None:
        """Return a number of shards with which the slower of the `working` members would hold up the others less."""
        job = self._job
        if job.per_worker_batches or job.deal == "equal":  # the batch would change, or speeds would be ignored
            return None
        if len(working) < max(self._wanted, len(self._members)):  # missing or idle workers have their own advice
            return None
        exchange = self._between_hosts()
        return better_balance(
            [row.pass_ms for row in working],
            self._shards,
            batch_size=self._batch_size,
            least_samples=LEAST_SAMPLES * job.procs_per_worker,
            exchange_ms=0.0 if exchange is not None and exchange.is_latency_bound else self._busiest.sync_ms,
        )

    def _resharding(self, balance: Balance) -> str:
        """Return the instruction to change the number of shards, with its expected gain and its price."""
        option = f"--shards {balance.shards}"
        how = f"`--resume {option}`, after `orch stop` if it still runs" if self._job.checkpoint else f"`{option}`"
        return (
            f"start the job again with {how}, so that slower workers get fewer samples. That should save about "
            f"{balance.saved_ms:,.0f} ms per step, but changes the weights' bits, makes BatchNorm's groups smaller, "
            f"and sends more bytes"
        )

    def _missing_workers(self) -> Iterator[Insight]:
        present = len(self._members)
        if (missing := self._wanted - present) <= 0:
            return
        workers = "workers" if missing > 1 else "worker"
        if self._kept_out is not None:
            action = f"{self._kept_out.id} {self._kept_out.doing}: {blocked_ports.advice(self._job)}"
        elif self._starting >= missing:
            action = f"wait for the new {workers} to finish starting"
        else:
            action = f"start the missing {workers}, or accept the smaller job with `orch scale {present}`"
        cost = self._cost(
            "missing-workers",
            f"{missing} of {self._wanted} workers {'is' if missing == 1 else 'are'} missing",
            "computing their shards on the other workers" if missing > 1 else "computing its shards on another worker",
            self._excess_ms(math.ceil(self._shards / self._wanted)),
            action,
        )
        yield replace(cost, severity="warning")

    def _uneven_shards(self) -> Iterator[Insight]:
        workers = len(self._members)
        if self._shards < workers or not self._shards % workers:
            return
        yield self._cost(
            "uneven-shards",
            f"{self._shards} shards do not divide evenly among {workers} workers",
            "waiting for the workers that compute one more shard",
            self._excess_ms(self._shards / workers),
            f"start the job with a multiple of {workers} shards, such as `--shards {workers}`",
        )

    def _excess_ms(self, fair_shards: float) -> float:
        """Return the time per step that the busiest worker would save if it computed only `fair_shards` shards."""
        if self._busiest_shards <= fair_shards:
            return 0.0
        return (self._busiest.data_ms + self._busiest.passes_ms) * (1 - fair_shards / self._busiest_shards)

    def _idle_workers(self) -> Iterator[Insight]:
        workers = len(self._members)
        idle = sum(not profile.has_samples for profile in self._profiles.values())
        if not 0 < idle < workers:
            return
        more_work = f"use `--shards {workers}`" if self._shards < workers else "use a batch with work for every worker"
        yield self._cost(
            "idle-workers",
            f"{idle} of {workers} workers {'has' if idle == 1 else 'have'} nothing to compute",
            "the work that idle workers could take over",
            (self._busiest.data_ms + self._busiest.passes_ms) * idle / workers,
            f"{more_work}, or keep the same speed with fewer workers: `orch scale {workers - idle}`",
        )

    def _crowded_hosts(self) -> Iterator[Insight]:
        """Yield advice for the user about each host whose workers wait for the CPU because they outnumber its cores.

        The workers must have measured a notable wait. Comparing the numbers of workers and cores is not enough: workers
        that are pinned to different cores each report only one core.
        """
        by_host = defaultdict(list)
        for row in self._members:
            by_host[row.host].append(self._profiles[row.id])
        for host, profiles in by_host.items():
            cores = max(profile.cores for profile in profiles)
            fitting = max(1, int(cores) // (self._job.threads * self._job.procs_per_worker))
            waited_ms = statistics.fmean(profile.core_wait_ms for profile in profiles)
            if not cores or len(profiles) <= fitting or waited_ms < NOTABLE_SHARE * self._busiest.step_ms:
                continue
            cost = self._cost(
                "oversubscribed",
                f"{host} has more workers than cores",
                f"waiting, while {len(profiles)} workers share {cores:g} core{'' if cores == 1 else 's'},",
                max(waited_ms, self._busiest.sync_ms),
                f"add cores, or use fewer workers: `orch scale {len(self._members) - len(profiles) + fitting}`",
            )
            yield replace(cost, subject=host)

    def _cost(self, kind: str, title: str, activity: str, cost_ms: float, action: str) -> Insight:
        step_ms = self._busiest.step_ms
        share = min(cost_ms / step_ms, 0.999)
        gain = share / (1 - share)
        bound = f"at most {gain:.0%} more samples/s" if gain < 1 else f"at most {1 + gain:.1f} times the samples/s"
        if LARGER_BATCH in action:  # that also reduces other costs per sample
            bound += " from this cost alone"
        return Insight(
            kind,
            "job",
            "warning" if share >= 0.5 else "info",
            title,
            f"{activity} takes {share:.0%} of the time ({cost_ms:,.1f} of {step_ms:,.1f} ms per step)",
            bound,
            action,
            {"share": round(share, 4), "gain": round(gain, 4), "step_s": round(step_ms / 1000, 6), **self._parts()},
        )

    def _parts(self) -> dict[str, float]:
        """Return the division of the busiest worker's step, so that whoever draws it agrees with the advice."""
        busiest = self._busiest
        parts_ms = {
            "data": busiest.data_ms,
            "compute": busiest.passes_ms,
            "exchange": busiest.sync_ms,
            "optimizer": busiest.optimizer_ms,
            "checkpoint": busiest.checkpoint_ms,
            "between": busiest.between_ms,
        }
        return {f"{name}_share": round(part_ms / busiest.step_ms, 4) for name, part_ms in parts_ms.items()}


class Balance(NamedTuple):
    """A number of shards, with the time per step that it is expected to save."""

    shards: int
    saved_ms: float


def better_balance(
    passes_ms: Sequence[float], shards: int, *, batch_size: int, least_samples: int, exchange_ms: float
) -> Balance | None:
    """Return a number of shards above `shards` that would shorten a step notably, or None if there is none.

    `passes_ms` has each worker's time for one of the present `shards`, and `exchange_ms` is the time of the gradient
    exchange that would grow with the traffic. A shard must keep `least_samples` of the batch's `batch_size`.

    A slow worker can only be relieved of whole shards, so with one shard each, all workers wait for the slowest. More
    shards are not free: each pass has an overhead, and more partial sums cross the network. So this function chooses
    the smallest number that gives most of the possible gain, and none if the gain is doubtful.
    """

    def step_ms(count: int) -> float:
        size = math.ceil(batch_size / count) / math.ceil(batch_size / shards)  # relative to a present shard
        assignment = initial_assignment([round(1000 * ms) for ms in passes_ms], count)
        longest_ms = size * max(len(own) * ms for own, ms in zip(assignment, passes_ms, strict=True))
        return longest_ms + exchange_ms * (1 if count == shards else _traffic(count // len(passes_ms)))

    most = min(MOST_SHARDS, batch_size // least_samples, shards * min(passes_ms) / LEAST_PASS_MS)
    counts = (each * len(passes_ms) for each in SHARDS_PER_WORKER)
    if not (expected_ms := {count: step_ms(count) for count in counts if shards < count <= most}):
        return None
    best_ms = min(expected_ms.values())
    chosen = min(count for count, ms in expected_ms.items() if ms <= NEARLY_BEST * best_ms)
    present_ms = step_ms(shards)
    saved_ms = present_ms - expected_ms[chosen]
    return Balance(chosen, saved_ms) if saved_ms >= LEAST_GAIN * present_ms else None


def _traffic(shards_per_worker: int) -> float:
    """Estimate the factor by which traffic grows. A worker sends one sum per complete subtree of its shards."""
    return 1 + math.log2(shards_per_worker) / 2


def _members(progress: Progress) -> list[WorkerProgress]:
    return [row for row in progress.workers if row.state == "member" and not is_server(row.id)]


def _share(cost: Insight) -> float:
    return cost.figures["share"]
