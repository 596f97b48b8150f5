"""Generated telemetry in the format of real jobs, for cases that would take hours or are hard to provoke.

    GeneratedJob(minutes=60, workers=8, deaths=[Death(600, "w3")]).store

A value may also be a function that takes an array of seconds since the job's start.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.series_buffers import RAW, Floats
from orch_dashboard_panel.store import Event, Phase, Span, Store, Value

BEGAN_S = 1_800_000_000.0
EVERY_S = 1.0  # about the export interval of a real process
PHASES_S = 2.0  # phases are generated for one step per interval of this length
GIB = 2.0**30
BOUNDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0, 100.0, np.inf)
SHARES = {"data": 0.02, "forward": 0.3, "backward": 0.5, "sync": 0.1, "wait": 0.03, "optimizer": 0.05}
PARTS = {"detect": 0.05, "agree": 0.15, "reform": 0.2, "redo": 0.6}

type Curve = float | Callable[[Floats], Floats]


@dataclass(frozen=True, slots=True)
class Death:
    """The death of the worker in a slot at `at_s`. Its replacement starts training `away_s` seconds later."""

    at_s: float
    place: str
    away_s: float = 4.0
    recovery_s: float = 0.0  # 0: the default of 1.5 step times


@dataclass
class GeneratedJob:
    minutes: float = 30
    workers: int = 3
    per_host: int = 8
    step_s: Curve = 0.5
    slow: Mapping[str, Curve] = field(default_factory=dict)  # by slot: pass time relative to the other workers
    passes: int = 4  # per worker and step
    deaths: Sequence[Death] = ()
    elections: Sequence[float] = ()  # when
    coordinators: int = 3
    behind: Mapping[str, int] = field(default_factory=dict)  # by coordinator: how many terms it lags behind
    commit_s: Curve = 0.0025
    loss: Curve = field(default=lambda t: 1 + 2 * np.exp(-t / 900))
    grad_norm: Curve = 1.0
    noise: float = 0.03  # of both
    memory: Curve = field(default=lambda t: GIB * (3 - np.exp(-t / 20)))  # of a worker
    host_memory: float = 64 * GIB
    used_before: float = 4 * GIB  # by other programs
    cpu: Curve = 0.5  # of a host, all of it by workers
    cores: int = 16
    checkpoint_age: Curve = field(default=lambda t: t % 60)
    failures: Mapping[str, Curve] = field(default_factory=dict)  # of checkpoints, by reason
    skew_s: Mapping[str, float] = field(default_factory=dict)  # by host
    silence_s: Mapping[str, Curve] = field(default_factory=dict)  # by slot: heartbeat age
    gone_s: Mapping[str, float] = field(default_factory=dict)  # by coordinator: when it fails permanently
    rival_s: tuple[float, float] = (np.inf, np.inf)  # period in which c1 also acts as leader
    others: Sequence[tuple[Metric, Mapping[str, str], Curve]] = ()  # series of one host
    store: Store = field(init=False)

    def __post_init__(self) -> None:
        self.store = Store()
        self._normal = np.random.default_rng(7).normal
        self._t = np.arange(0, self.minutes * 60, EVERY_S)
        self._steps = np.cumsum(EVERY_S / self._of(self.step_s))
        lives = {f"w{k}": [0.0] for k in range(self.workers)}
        for death in sorted(self.deaths, key=lambda death: death.at_s):
            lives[death.place].append(death.at_s + death.away_s)
        self._changes = np.zeros_like(self._t)
        self._members = np.full_like(self._t, self.workers)
        for death in self.deaths:
            back_s = death.at_s + death.away_s
            self._changes += (self._t >= death.at_s) + 1.0 * (self._t >= back_s)
            self._members -= (self._t >= death.at_s) & (self._t < back_s)
            self._die(death, len([at for at in lives[death.place] if at <= death.at_s]))
        for place, begins in lives.items():
            ends = [*sorted(death.at_s for death in self.deaths if death.place == place), np.inf]
            for life, (begin_s, end_s) in enumerate(zip(begins, ends, strict=True), 1):
                self._worker(place, f"{place}.{life}", (self._t >= begin_s) & (self._t < end_s), begin_s)
        for k in range(self.coordinators):
            self._coordinator(f"c{k}", lives)
        for host in {self._host(f"w{k}") for k in range(self.workers)}:
            self._agent(host)

    # ---- processes

    def _worker(self, place: str, worker: str, here: Floats, begin_s: float) -> None:
        labels = {"host_name": self._host(place), "orch_role": "worker", "orch_process": worker, "orch_worker": worker}
        labels |= {"orch_place": place, "instance": f"made/{worker}"}
        step_s, slowness = self._of(self.step_s), self._of(self.slow.get(place, 1.0))
        computes = sum(SHARES.get(name, 0.0) for name in ("forward", "backward"))
        taken = np.floor(self._steps) - np.floor(self._steps[here][0] if here.any() else 0)
        moved = here & (np.diff(np.floor(self._steps), prepend=-1) > 0)  # only new values are exported
        self._line("orch.pass.duration", "s", labels, step_s * computes / self.passes * slowness, moved)
        self._line("orch.step.number", "{step}", labels, np.floor(self._steps), moved)
        self._line("orch.train.loss", "1", labels, self._noisy(self.loss), moved)
        self._line(
            "orch.train.samples",
            "{sample}",
            labels,
            taken * 128 / self.workers,
            here,
            Kind.COUNTER,
        )
        self._spread("orch.step.duration", labels, step_s, taken, here)
        self._view(labels, here)
        self._line("process.uptime", "s", labels, self._t - begin_s, here)
        self._line("process.memory.usage", "By", labels, self._of(self.memory, self._t - begin_s), here)
        share = self._of(self.cpu) / min(self.per_host, self.workers)
        self._line("process.cpu.utilization", "1", labels, share, here)
        self._line("process.cpu.time", "s", labels, np.cumsum(share) * EVERY_S * self.cores, here, Kind.COUNTER)
        self._line("process.thread.count", "{thread}", labels, 11.0, here)
        recoveries = [death for death in self.deaths if death.place != place]
        if recoveries:
            taken_s = sum(self._lasted_s(death) * (np.abs(self._t - death.at_s) < EVERY_S) for death in recoveries)
            self._spread("orch.recovery.duration", labels, taken_s, self._count_of([d.at_s for d in recoveries]), here)
        self._phases(worker, moved)

    def _phases(self, worker: str, here: Floats) -> None:
        step_s, found = self._of(self.step_s), []
        skew_s = self.skew_s.get(self._host(worker.partition(".")[0]), 0.0)
        for at in np.flatnonzero(here)[:: max(1, round(PHASES_S / EVERY_S))].tolist():
            step = int(self._steps[at])
            begin_s = BEGAN_S + float(self._t[at]) + skew_s
            for name, share in SHARES.items():
                end_s = begin_s + share * float(step_s[at])
                found.append(Phase(begin_s, end_s, step, worker, name))
                begin_s = end_s
        self.store.restore_phases(found)

    def _coordinator(self, name: str, lives: Mapping[str, Sequence[float]]) -> None:
        labels = {"host_name": self._host("w0"), "orch_role": "coordinator", "orch_process": name}
        labels["instance"] = f"made/{name}"
        here = self._t < self.gone_s.get(name, np.inf)
        living = self.coordinators - self._count_of(list(self.gone_s.values()))
        has_quorum = 2 * living > self.coordinators
        self._line(
            "orch.raft.term", "{term}", labels, 9 + self._count_of(self.elections) - self.behind.get(name, 0), here
        )
        self._line("orch.raft.quorum", "1", labels, 1.0 * has_quorum, here)
        if name == "c0":
            here &= has_quorum
            self._leader(labels, here)
        else:
            here &= (self._t >= self.rival_s[0]) & (self._t < self.rival_s[1]) & (name == "c1")
        for place, begins in lives.items():
            ends = [*sorted(death.at_s for death in self.deaths if death.place == place), np.inf]
            for life, (begin_s, end_s) in enumerate(zip(begins, ends, strict=True), 1):
                of = {**labels, "orch_worker": f"{place}.{life}"}
                lives_now = here & (self._t >= begin_s) & (self._t < end_s)
                self._line("orch.worker.heartbeat.age", "s", of, self.silence_s.get(place, 0.1), lives_now)

    def _leader(self, labels: Mapping[str, str], here: Floats) -> None:
        self._view(labels, here)
        self._line("orch.view.wanted", "{worker}", labels, float(self.workers), here)
        self._line("orch.partitions", "{partition}", labels, 0.0, here)
        self._line("orch.checkpoint.age", "s", labels, self.checkpoint_age, here)
        self._line("orch.checkpoint.interval", "s", labels, 60.0, here)
        self._spread("orch.raft.commit.duration", labels, self._of(self.commit_s), self._t, here)

    def _agent(self, host: str) -> None:
        labels = {"host_name": host, "orch_role": "agent", "orch_process": "agent", "instance": f"made/agent@{host}"}
        everybody = np.ones_like(self._t, dtype=bool)
        used = (self.used_before + min(self.per_host, self.workers) * self._of(self.memory)) / self.host_memory
        self._line("system.cpu.utilization", "1", labels, self.cpu, everybody)
        for state, share in (("used", used), ("free", 1 - used)):
            of = {**labels, "system_memory_state": state}
            self._line("system.memory.usage", "By", of, share * self.host_memory, everybody)
        self._line("system.memory.utilization", "1", {**labels, "system_memory_state": "used"}, used, everybody)
        if host == self._host("w0"):
            of = {**labels, "orch_name": "grad_norm"}
            self._line("orch.train.logged", "1", of, self._noisy(self.grad_norm), everybody)
            for reason, count in self.failures.items():
                of = {**labels, "orch_reason": reason}
                self._line("orch.checkpoint.failures", "{failure}", of, count, everybody, Kind.COUNTER)
            for metric, of, values in self.others:
                self._line(metric.name, metric.unit, {**labels, **of}, values, everybody, metric.kind)

    def _die(self, death: Death, life: int) -> None:
        lost, at_s = f"{death.place}.{life}", BEGAN_S + death.at_s
        told: dict[str, Value] = {"orch.worker": lost}
        self.store.events.append(Event(at_s, "orch.died", f"{lost} was killed by signal 9", "warning", told))
        format_duration = self._lasted_s(death)
        for k in range(self.workers):
            if (place := f"w{k}") != death.place:
                of = {"orch.worker": place, "host.name": self._host(place)}
                trace, begin_s = f"{at_s:.0f}", at_s
                self.store.spans.append(Span(trace, "r", "", "recovery", at_s, at_s + format_duration, {}, of))
                for name, share in PARTS.items():
                    end_s = begin_s + share * format_duration
                    self.store.spans.append(Span(trace, name, "r", name, begin_s, end_s, {}, of))
                    begin_s = end_s

    def _lasted_s(self, death: Death) -> float:
        """Return the duration of the recovery from `death`."""
        return death.recovery_s or 1.5 * float(self._of(self.step_s)[int(death.at_s / EVERY_S)])

    # ---- series

    def _view(self, labels: Mapping[str, str], here: Floats) -> None:
        self._line("orch.view.number", "{view}", labels, 1 + self._changes, here)
        self._line("orch.view.members", "{worker}", labels, self._members, here)

    def _spread(self, name: str, labels: Mapping[str, str], taken_s: Floats, count: Floats, here: Floats) -> None:
        """Add a histogram with the cumulative observation count `count`, where each new observation has the value
        `taken_s`.
        """
        more = np.diff(count, prepend=0.0)
        self._line(name, "s", labels, count, here, Kind.HISTOGRAM, "count")
        self._line(name, "s", labels, np.cumsum(more * taken_s), here, Kind.HISTOGRAM, "sum")
        for bound in BOUNDS:
            of = {**labels, "le": "+Inf" if bound == np.inf else f"{bound:g}"}
            self._line(name, "s", of, np.cumsum(more * (taken_s <= bound)), here, Kind.HISTOGRAM, "bucket")

    def _line(
        self, name: str, unit: str, labels: Mapping[str, str], values: Curve | Floats, here: Floats,
        kind: Kind = Kind.GAUGE, part: str = "",
    ) -> None:  # fmt: skip
        rows = np.array((BEGAN_S + self._t, values if isinstance(values, np.ndarray) else self._of(values)))[:, here]
        if not here.any():
            return
        of = tuple(sorted({"job": "orch", "orch_job": "made", **labels}.items()))
        self.store.restore(Metric(name, kind, unit), part, of, RAW, rows)

    def _of(self, curve: Curve, t: Floats | None = None) -> Floats:
        t = self._t if t is None else t
        return curve(t) if callable(curve) else np.full(len(t), float(curve))

    def _noisy(self, curve: Curve) -> Floats:
        return self._of(curve) * (1 + self._normal(0, self.noise, len(self._t)))

    def _count_of(self, moments: Sequence[float]) -> Floats:
        return np.sum([self._t >= moment for moment in moments], 0) if moments else np.zeros_like(self._t)

    def _host(self, place: str) -> str:
        return "abcdefgh"[int(place[1:]) // self.per_host]
