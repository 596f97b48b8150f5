"""Test jobs with the alerts and insights expected for each. Any that is not listed must not appear.

The expectations are model-labelled. `says` lists those that must appear ("Straggler w1.1" also names the subject), and
`may` those that are acceptable, each with the reason.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.store import Store
from recordings import stored
from recordings.generated import GIB, Death, GeneratedJob

HERE = Path(__file__).parent
type Why = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Judged:
    name: str
    about: str
    store: Callable[[], Store]
    says: Why = field(default_factory=dict)
    may: Why = field(default_factory=dict)
    tick_s: int = 5  # how often rules are evaluated


def recorded(name: str, about: str, says: Why | None = None, may: Why | None = None) -> Judged:
    """Describe a real job that record.py recorded. All of them ran on two cores shared with other programs."""
    busy = {"CpuSaturated": "other programs use the host"}
    return Judged(name, about, partial(stored.read, HERE / f"{name}.json.xz"), says or {}, busy | dict(may or {}), 1)


def made(name: str, about: str, says: Why | None = None, may: Why | None = None, **how: Any) -> Judged:
    return Judged(name, about, lambda: GeneratedJob(**how).store, says or {}, may or {})


def after(at_s: float, before: float, then: float) -> Callable[[Floats], Floats]:
    return lambda t: np.where(t >= at_s, then, before)


def between(begin_s: float, end_s: float, usual: float, then: float) -> Callable[[Floats], Floats]:
    return lambda t: np.where((t >= begin_s) & (t < end_s), then, usual)


def grows(since_s: float, e_fold_s: float) -> Callable[[Floats], Floats]:
    return lambda t: np.exp(np.maximum(0, t - since_s) / e_fold_s)


def counts(since_s: float, per_s: float) -> Callable[[Floats], Floats]:
    return lambda t: np.maximum(0, t - since_s) * per_s


DEATHS = [
    made("three-deaths", "w2 dies twice and w1 once in ten minutes, and each is back after 4 s",
         minutes=18, deaths=[Death(300, "w2"), Death(450, "w1"), Death(700, "w2")]),
    made("spot-night", "eight spot instances, one of which is lost every four minutes",
         minutes=40, workers=8, deaths=[Death(240.0 * k + 100, f"w{k * 5 % 8}", 20) for k in range(9)]),
    made("bad-host", "w5 dies every two minutes, nobody else does",
         {"ViewChurn w5": "always the same place", "view-churn w5": "always the same place"},
         minutes=20, workers=8, deaths=[Death(120.0 * k + 100, "w5", 15) for k in range(9)]),
    made("not-replaced", "w1 dies, and nobody takes its place", {"FewerWorkers": "for nine minutes"},
         minutes=12, deaths=[Death(180, "w1", 9999)]),
    made("server-is-lost", "one of four members is a parameter server, which dies and is not replaced",
         {"FewerServers": "for five minutes"}, minutes=8, workers=4, deaths=[Death(180, "w3", 9999)],
         others=[(Metric("orch.servers.members"), {}, after(180, 1, 0)), (Metric("orch.workers.wanted"), {}, 3.0)]),
    made("slow-recoveries", "four deaths, after each of which the others stand still for 20 s",
         {"RecoverySlow": "each of them", "slow-recovery": "each of them"},
         {"view-churn": "they cost a tenth of the time"},
         minutes=18, deaths=[Death(300.0 + 100 * k, f"w{k % 3}", recovery_s=20) for k in range(4)]),
    made("script-restarts", "a script under orch torchrun fails three times", {"ViewChurn": "in ten minutes"},
         minutes=8, others=[(Metric("orch.restarts.recent", Kind.GAUGE), {}, after(300, 2, 3))]),
    made("fails", "the script raises an exception", {"JobFailed": "nothing trains any more"},
         minutes=3, others=[(Metric("orch.job.failed", Kind.GAUGE), {}, after(100, 0, 1))]),
    made("one-slow-recovery", "one recovery of many takes 20 s",
         minutes=18, deaths=[Death(300.0 + 100 * k, f"w{k % 3}", recovery_s=20 * (k == 1)) for k in range(4)]),
    made("silent", "w1 is not heard of for half a minute", {"WorkerSilent w1.1": "longer than orch waits"},
         minutes=8, silence_s={"w1": lambda t: np.where((t > 300) & (t < 330), t - 300, 0.1)}),
    made("holds-the-interpreter", "w1 is not heard of for 5 s, as it compiles something",
         minutes=8, silence_s={"w1": lambda t: np.where((t > 300) & (t < 305), t - 300, 0.1)}),
]  # fmt: skip

MOVE = (Metric("orch.coordinators.move", Kind.GAUGE), {}, 1.0)
REDUNDANCY, QUORUM = Metric("orch.coordinators.redundancy", Kind.GAUGE), Metric("orch.raft.quorum", Kind.GAUGE, "1")
COORDINATORS = [
    made("one-election", "the leader dies once", minutes=15, elections=[600]),
    made("elections", "five leaders in four minutes",
         {"leader-churn": "lasting", "LeaderFlapping": "lasting"}, minutes=18, elections=[500, 540, 600, 640, 700]),
    made("one-is-lost", "c2 is gone for good", {"CoordinatorLost": "nobody replaces it"},
         minutes=12, gone_s={"c2": 300}),
    made("two-are-lost", "c1 and c2 are gone for good",
         {"NoLeader": "one of three leads nobody", "QuorumLost c0": "it is alone", "CoordinatorLost": "for good"},
         minutes=12, gone_s={"c1": 300, "c2": 310}),
    made("one-is-replaced", "coordinators move, and c2 is replaced after a minute",
         minutes=12, coordinators=4, gone_s={"c2": 300}, others=[MOVE, (REDUNDANCY, {}, between(300, 360, 1, 0))]),
    made("one-is-not-replaced", "coordinators move, but there is no host for the successor of c2",
         {"CoordinatorNotReplaced": "for seven minutes"},
         minutes=12, gone_s={"c2": 300}, others=[MOVE, (REDUNDANCY, {}, after(300, 1, 0))]),
    made("slow-learner", "a new coordinator hears no leader for 20 s",
         minutes=8, others=[MOVE, (QUORUM, {"orch_process": "c3", "instance": "made/c3"}, after(20, 0, 1))]),
    made("stand-in", "a worker's host runs the dashboard", {"SubmittingHostLost": "nobody attaches"},
         minutes=3, others=[MOVE, (Metric("orch.dashboard.standin", Kind.GAUGE), {}, 1.0)]),
    made("behind", "c2 has not heard of the last election", {"TermsDiffer": "for good"}, minutes=8, behind={"c2": 1}),
    made("two-leaders", "c1 acts as leader beside c0", {"SplitBrain": "for a minute"}, minutes=8, rival_s=(300, 360)),
    made("single-coordinator", "a job with --coordinators 1", {"fragile-quorum": "one failure ends all replacing"},
         minutes=8, coordinators=1),
    made("one-slow-commit", "one commit of many takes half a second",
         minutes=12, commit_s=between(300, 301, 0.0025, 0.5)),
]  # fmt: skip

SPEED = [
    made("quiet", "forty minutes in which nothing happens", minutes=40),
    made("long-steps", "steps of 90 s, as with large models, and a death",
         may={"FewerWorkers": "w1 is away for a minute"},
         minutes=60, step_s=90, passes=16, deaths=[Death(2000, "w1", 60)]),
    made("long-evaluations", "every ten minutes an evaluation of three minutes, in which no step ends",
         minutes=40, step_s=lambda t: np.where(t % 600 >= 420, 1e9, 0.5)),
    made("half-speed", "from the 20th minute on steps take three times as long",
         {"StepsSlower": "a third of the speed"}, minutes=26, step_s=after(1200, 0.5, 1.5)),
    made("stands-still", "from the 15th minute on no step ends", {"StepStalled": "for good"},
         {"StepsSlower": "StepStalled inhibits it"}, minutes=22, step_s=after(900, 0.5, 1e9)),
    made("slow-moment", "w1 is slow for 15 s, once", minutes=18, slow={"w1": between(600, 615, 1, 3)}),
    made("slow-one-of-two", "w1 of two workers needs twice as long as w0",
         {"Straggler w1.1": "lasting"},
         minutes=8, workers=2, slow={"w1": 2.0}),
    made("slow-and-dead", "w1 is slow for ten seconds, and dies",
         minutes=8, deaths=[Death(20, "w1")], slow={"w1": between(0, 21, 1, 3)}),
    made("a-little-slow", "w1 of eight workers needs 1.3 times as long as the others: its share is 12 %, the gain 3 %",
         minutes=8, workers=8, slow={"w1": 1.3}),
]  # fmt: skip

LOSS = [
    made("flat-loss", "after a quarter of an hour the loss does not fall any more", {"loss-plateau": "for an hour"},
         minutes=80, loss=lambda t: 1 + 2 * np.exp(-t / 120)),
    made("slow-loss", "the loss falls by 2 % in an hour, as that of large models does",
         minutes=70, loss=lambda t: 3 - 0.3 * np.log(1 + t / 300), noise=0.01),
    made("noisy-loss", "the loss of single steps is up to four times its mean, as with small batches",
         minutes=30, loss=lambda t: 0.1 * np.exp(np.sin(t * 1.7) * 1.4 * (np.sin(t * 0.37) > 0))),
    made("diverges", "from the 15th minute on the loss and its gradients grow",
         {"LossSpike": "for good", "GradientNormSpike": "for good", "gradient-spike": "for good"},
         minutes=22, loss=grows(900, 60), grad_norm=grows(900, 40)),
    made("one-gradient", "one step has a gradient that is 30 times as long",
         minutes=18, grad_norm=between(600, 601, 1, 30)),
    made("not-finite", "from the 5th minute on the loss is NaN",
         {"LossNotFinite": "for good", "loss-not-finite": "for good"}, minutes=8, loss=after(300, 1, np.nan)),
    made("one-nan", "the loss of one step is NaN, and a GradScaler leaves that step out",
         minutes=8, loss=between(300, 301, 1, np.nan)),
]  # fmt: skip

HOSTS = [
    made("leak", "each worker takes 100 MiB more every minute, and the host has 8 GiB",
         {"memory-growth": "full in half an hour", "MemoryRunsOut": "full in half an hour"},
         {"MemoryHigh": "near the end", "memory": "near the end"},
         minutes=12, host_memory=8 * GIB, used_before=2 * GIB, memory=lambda t: GIB * (0.5 + t / 600)),
    made("one-more-buffer", "the first evaluation takes 2 GiB more, once, and the host has 16 GiB",
         minutes=20, host_memory=16 * GIB, memory=after(420, GIB, 3 * GIB)),
    made("full-memory", "95 % of a host's memory is in use", {"MemoryHigh": "lasting", "memory": "lasting"},
         minutes=14, used_before=52 * GIB),
    made("busy-host", "all cores compute for the job", minutes=8, cpu=1.0),
    made("clocks", "the clock of host b is 200 ms fast", {"ClockSkew": "lasting", "clock-skew": "lasting"},
         minutes=8, workers=4, per_host=2, skew_s={"b": 0.2}),
    made("broken-device", "a GPU reports an error", {"DeviceErrors": "it should not report any"}, minutes=8,
         others=[(Metric("hw.errors", Kind.COUNTER), {"hw_id": "0"}, after(300, 0, 1))]),
    made("lost-device", "a GPU is out of service", {"DeviceOutOfService": "for good"}, minutes=8,
         others=[(Metric("orch.devices.out_of_service", Kind.GAUGE), {}, after(300, 0, 1))]),
    made("full-disk", "from the 5th minute on no checkpoint is complete",
         {"CheckpointFailed": "a full disk stays full", "CheckpointOverdue": "after three minutes"}, minutes=12,
         checkpoint_age=lambda t: np.where(t > 300, t - 300, t % 60), failures={"disk-full": counts(300, 1 / 60)}),
    made("late-checkpoint", "one checkpoint is not complete in time, the next one is", minutes=12,
         failures={"late": after(300, 0, 1)}),
    made("lost-telemetry", "a process cannot send a hundred spans per second",
         {"TelemetryDropped": "most of them", "telemetry-drops": "most of them"}, minutes=8,
         others=[(Metric("orch.telemetry.dropped", Kind.COUNTER), {}, counts(200, 100))]),
    made("a-few-lost-spans", "a process cannot send six spans", minutes=8,
         others=[(Metric("orch.telemetry.dropped", Kind.COUNTER), {}, after(200, 0, 6))]),
    made("refused-points", "the dashboard refuses each tenth point", {"DashboardOverloaded": "a tenth"}, minutes=8,
         others=[(Metric("orch.dashboard.points"), {}, counts(0, 300)),
                 (Metric("orch.dashboard.dropped"), {}, counts(200, 30))]),
]  # fmt: skip

RECORDED = [
    recorded("calm", "nothing happens", {"CpuSaturated": "other programs use the host"}),
    recorded("unlucky", "w2 dies, then w1, then w2 again, half a minute apart"),
    recorded("bad-place", "w1 dies eight times in two minutes",
             {"view-churn w1": "always the same place", "ViewChurn w1": "always the same place"}),
    recorded("storm", "somebody dies every three seconds, the leader among them",
             {"view-churn": "some places die five times"},
             {"ViewChurn": "some places die five times", "LeaderFlapping": "four times", "leader-churn": "four times"}),
    recorded("slow-disk", "what is written takes 0.3 s to reach the disk",
             {"CommitSlow": "all of them", "slow-commit": "all of them"}),
    recorded("one-slow-write", "for a second, what is written takes 0.3 s to reach the disk"),
    recorded("evaluations", "each hundred steps an evaluation, which takes a few seconds"),
    recorded("partition", "the leader's host, one of three, is cut off for half a minute",
             {"Partition": "it should be mended", "QuorumLost c-a": "it is alone"},
             {"TermsDiffer": "c-a has heard of no election", "TelemetryDropped": "what c-a could not send",
              "telemetry-drops": "what c-a could not send"}),
    recorded("slow-worker", "w1 takes twice as long as the others for two minutes", {},
             {"Straggler": "for the second minute"}),
    recorded("slow-worker-equal-deal", "the same with --deal equal: the others wait for it", {},
             {"Straggler": "for the second minute"}),
    recorded("hang", "after 90 s no pass ends", {"StepStalled": "for minutes"},
             {"CheckpointOverdue": "there is nothing new to save, and so it will stay"}),
]  # fmt: skip

JOBS = [*RECORDED, *DEATHS, *COORDINATORS, *SPEED, *LOSS, *HOSTS]
