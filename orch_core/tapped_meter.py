"""An OpenTelemetry meter that also passes each recorded value to a callback.

A process has only one global meter provider, and it belongs to the job's telemetry plugin. Through the callback, orch's
metrics can reach further receivers, which come and go while the job runs (see `telemetry.Tap`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, assert_never

from opentelemetry import metrics
from opentelemetry.context import Context
from opentelemetry.util.types import Attributes

Recorder = Callable[[float, Attributes, Context | None], None]


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """The declaration of a metric, from which any meter can create an instrument."""

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    unit: str
    description: str
    bounds: Sequence[float] | None = None  # of a histogram's buckets

    def recorder(self, meter: metrics.Meter) -> Recorder:
        """Create this metric's instrument on `meter`, and return its method that records a value."""
        declaration = (self.name, self.unit, self.description)
        match self.kind:
            case "counter":
                return meter.create_counter(*declaration).add
            case "gauge":
                return meter.create_gauge(*declaration).set
            case "histogram":
                return meter.create_histogram(*declaration, explicit_bucket_boundaries_advisory=self.bounds).record
            case _:
                assert_never(self.kind)


OnValue = Callable[[MetricSpec, float, Attributes], None]


class TappedInstrument:
    """A counter, gauge or histogram of a `TappedMeter`."""

    def __init__(self, spec: MetricSpec, meter: metrics.Meter, on_value: OnValue) -> None:
        self._spec = spec
        self._record = spec.recorder(meter)
        self._on_value = on_value

    def record(self, value: float, attributes: Attributes = None) -> None:
        self._record(value, attributes, None)
        self._on_value(self._spec, value, attributes)

    add = set = record  # OpenTelemetry's names for counters and gauges


class TappedMeter:
    """A factory of instruments that record on `meter` and call `on_value`. `specs` has their declarations by name."""

    def __init__(self, meter: metrics.Meter, on_value: OnValue) -> None:
        self._meter = meter
        self._on_value = on_value
        self.specs: dict[str, MetricSpec] = {}

    def create_counter(self, name: str, unit: str, description: str) -> TappedInstrument:
        return self._create(MetricSpec("counter", name, unit, description))

    def create_gauge(self, name: str, unit: str, description: str) -> TappedInstrument:
        return self._create(MetricSpec("gauge", name, unit, description))

    def create_histogram(
        self, name: str, unit: str, description: str, *, explicit_bucket_boundaries_advisory: Sequence[float]
    ) -> TappedInstrument:
        return self._create(MetricSpec("histogram", name, unit, description, explicit_bucket_boundaries_advisory))

    def _create(self, spec: MetricSpec) -> TappedInstrument:
        self.specs[spec.name] = spec
        return TappedInstrument(spec, self._meter, self._on_value)
