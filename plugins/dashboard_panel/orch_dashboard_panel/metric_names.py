"""Translation of OpenTelemetry metric names and attributes to Prometheus names and labels.

It follows the OpenTelemetry specification (compatibility/prometheus_and_openmetrics): dots become underscores, the unit
is spelled out as a suffix, and counters end in ``_total``.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

type Labels = tuple[tuple[str, str], ...]  # sorted by key

_UNITS: Mapping[str, str] = {
    "s": "seconds", "ms": "milliseconds", "us": "microseconds", "ns": "nanoseconds", "min": "minutes", "h": "hours",
    "d": "days", "By": "bytes", "KiBy": "kibibytes", "MiBy": "mebibytes", "GiBy": "gibibytes", "m": "meters",
    "V": "volts", "A": "amperes", "J": "joules", "W": "watts", "g": "grams", "Cel": "celsius", "Hz": "hertz",
    "%": "percent",
}  # fmt: skip
_PER: Mapping[str, str] = {"s": "second", "min": "minute", "h": "hour", "d": "day"}
_RESOURCE: Mapping[str, str] = {
    "service.name": "job",
    "service.instance.id": "instance",
}  # as Prometheus' receiver does

_VOLATILE_PREFIXES = ("process.", "telemetry.", "service.version", "os.")


class Kind(StrEnum):
    GAUGE = "gauge"
    COUNTER = "counter"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """The metadata of an OpenTelemetry metric: name, kind, unit and description."""

    name: str  # the OpenTelemetry name, such as orch.train.loss
    kind: Kind = Kind.GAUGE
    unit: str = ""  # a UCUM code, such as "s" or "By"
    description: str = ""

    @property
    def prometheus(self) -> str:
        """The metric's Prometheus name, without a histogram's ``_bucket``, ``_sum`` or ``_count`` suffix."""
        name = plain(self.name)
        unit = _unit(self.unit, self.kind)
        if unit and unit not in name.split("_"):
            name = f"{name}_{unit}"
        if self.kind is Kind.COUNTER and not name.endswith("_total"):
            name = f"{name}_total"
        return name


def plain(name: str) -> str:
    """Convert `name` to a valid Prometheus name: only letters, digits, underscores and colons, and no leading digit."""
    safe = re.sub(r"_{2,}", "_", re.sub(r"[^a-zA-Z0-9_:]", "_", name)) or "_"
    return f"_{safe}" if safe[0].isdigit() else safe


def labels_of(resource: Mapping[str, str], point: Mapping[str, str]) -> Labels:
    """Build Prometheus labels from the attributes of a sending process (`resource`) and of a metric sample (`point`).

    The sample's attributes take precedence. If an instance id identifies the process, attributes that can change with
    each start, such as the pid, are omitted. A restarted process thus keeps its labels and continues the same series.
    """
    left_out = _VOLATILE_PREFIXES if "service.instance.id" in resource else ()
    labels = {_RESOURCE.get(key, plain(key)): value for key, value in resource.items() if not key.startswith(left_out)}
    labels.update((plain(key), value) for key, value in point.items())
    return tuple(sorted(labels.items()))


def with_label(labels: Labels, key: str, value: str) -> Labels:
    return tuple(sorted({**dict(labels), key: value}.items()))


def without(labels: Labels, keys: Iterable[str]) -> Labels:
    dropped = frozenset(keys)
    return tuple(pair for pair in labels if pair[0] not in dropped)


def _unit(unit: str, kind: Kind) -> str:
    unit = re.sub(r"\{[^}]*\}", "", unit)  # annotations such as {step} are not part of the name
    if unit == "1":
        return "ratio" if kind is Kind.GAUGE else ""
    amount, _, per = unit.partition("/")
    unit_name = plain(_UNITS.get(amount, amount)) if amount else ""
    return "_".join(filter(None, (unit_name, "per", _PER.get(per, per)))) if per else unit_name
