"""The verdict on a step whose loss or gradient is not finite, or is a spike.

A bad step that is applied usually makes the next ones bad, too. They are one *incident*, of which only the first step
is reported.
"""

from dataclasses import dataclass
from typing import Any

from orch_core.contracts.guard import Action, Guard, ShardReport, StepReport, Verdict

CALM_STEPS = 20  # an incident is over after this many good steps
#: The attributes of a report in which spikes are sought, each with its `Series.least_rise`.
QUANTITIES = {"loss": 1.0, "gradient_norm": 9.0}

WINDOW = 128  # steps
FEWEST = 3  # values needed for any verdict
SETTLED = 16  # values needed for the full rule
EARLY_FACTOR = 100  # until then, a spike is this many times `factor` times the largest value
OF_INITIAL = 0.1  # a smaller rise, as a fraction of the level at which training began, is harmless


class DefaultGuard(Guard):
    """The guard that jobs have by default. The arguments are its options, which `plugin.py` describes."""

    non_finite_remedy = ("--guard-opt", "non-finite=skip")

    def __init__(self, non_finite: str, spikes: str, spike_factor: float, max_skips: int) -> None:
        self._non_finite = non_finite
        self._spikes = spikes
        self._spike_factor = spike_factor
        self.max_skips = max_skips
        self.stops_on_non_finite_weights = non_finite != "warn"

    def judge(self, report: StepReport, history: dict[str, Any]) -> Verdict | None:
        if (shard := next((one for one in report.shards if not one.is_finite), None)) is not None:
            return self._judge_non_finite(report, shard, history)
        return None if self._spikes == "off" else self._judge_finite(report, history)

    def _judge_non_finite(self, report: StepReport, shard: ShardReport, history: dict[str, Any]) -> Verdict | None:
        if self._non_finite == "skip":
            remedy = ("--guard-opt", f"max-skips={10 * self.max_skips}")
            return Verdict(Action.SKIP, shard.why_not_finite, shard.shard, remedy)
        is_new = _begins_incident(history, "last non-finite", report.step)
        return Verdict(Action.REPORT, shard.why_not_finite, shard.shard) if is_new else None

    def _judge_finite(self, report: StepReport, history: dict[str, Any]) -> Verdict | None:
        sizes = history["sizes"] = [*history.get("sizes", ())[-2:], report.size]
        fraction = report.size / max(sizes) if report.size else 1.0
        measured = [
            (name, value, Series(history.setdefault(name, {}), self._spike_factor, least_rise))
            for name, least_rise in QUANTITIES.items()
            if (value := getattr(report, name)) is not None
        ]
        for name, value, series in measured:
            if series.is_spike(value, fraction):
                if self._spikes != "warn" or _begins_incident(history, "last spike", report.step):
                    return self._verdict_on_spike(report, name, value, series.usual)
                break  # the rest of an incident enters the series, which so adapts to a new level
        for _, value, series in measured:
            series.add(value)
        return None

    def _verdict_on_spike(self, report: StepReport, name: str, value: float, usual: float) -> Verdict:
        shards = [one for one in report.shards if getattr(one, name) is not None]
        worst = max(shards, key=lambda one: one.weight * (getattr(one, name) - usual))
        reason = f"the {name.replace('_', ' ')} is {value:.3g} instead of about {usual:.3g}"
        if self._spikes == "skip":
            return Verdict(Action.SKIP, reason, worst.shard, ("--guard-opt", "spikes=warn"))
        return Verdict(Action.STOP if self._spikes == "stop" else Action.REPORT, reason, worst.shard)


@dataclass(slots=True)
class Series:
    """The recent values of one quantity, in a part of the guard's history.

    A spike rises `factor` times as far as the highest recent value, and by `least_rise` times the median.

    Losses and gradient norms have heavy tails, so a number of standard deviations would raise false alarms: a
    well-fitted classifier's loss is nearly 0 in most steps, and a hundred times that in some. The rule compares a
    value's *rise* above the median of the recent steps with three things, and all must be exceeded: the highest recent
    rise, the median itself, and the level at which training began.
    """

    history: dict[str, Any]
    factor: float
    least_rise: float

    @property
    def usual(self) -> float:
        """The median of the recent values."""
        recent: list[float] = sorted(self.history["recent"])
        return recent[len(recent) // 2]

    def is_spike(self, value: float, fraction: float = 1.0) -> bool:
        """Return whether `value` is a spike. `fraction` is below 1 for a small batch, whose mean varies more."""
        recent = self.history.get("recent", ())
        if len(recent) < FEWEST or value <= (highest := max(recent)):
            return False
        usual = self.usual
        if len(recent) < SETTLED:
            limit = EARLY_FACTOR * self.factor * max(map(abs, recent))
        else:
            initial = self.history["initial"]
            limit = max(self.factor * (highest - usual), self.least_rise * abs(usual), OF_INITIAL * initial)
        return bool(0 < limit < fraction * (value - usual))

    def add(self, value: float) -> None:
        recent = self.history.setdefault("recent", [])
        recent.append(value)
        del recent[:-WINDOW]
        if len(recent) == SETTLED:
            self.history["initial"] = sorted(map(abs, recent))[SETTLED // 2]


def _begins_incident(history: dict[str, Any], key: str, step: int) -> bool:
    """Record a bad step under `key`, and return whether the previous one is long past."""
    last = history.get(key)
    history[key] = step
    return last is None or step - last > CALM_STEPS
