"""The exporter's settings, parsed from the standard ``OTEL_*`` variables. The SDK reads all other variables itself.

Two defaults differ from the specification, to keep the dashboard live: exports are a second apart, and they time
out after 2 s. A process's own metrics are sent less often unless it has an event to report, because collecting them
takes CPU time from training. A variable that is set always overrides these defaults.

This module also parses the variables for which the Python SDK deviates from the specification: timeouts (which it takes
as seconds), empty values, ``none`` as compression, and per-signal gRPC options.
"""

import ipaddress
import os
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import Literal
from urllib.parse import urlsplit

from orch_core.contracts.errors import ConfigurationError
from orch_core.telemetry import sampling

Signal = Literal["metrics", "traces", "logs"]
Protocol = Literal["grpc", "http/protobuf"]
SIGNALS: tuple[Signal, ...] = ("metrics", "traces", "logs")
PROTOCOLS: tuple[Protocol, ...] = ("grpc", "http/protobuf")

INTERVAL_MS = 1000
CALM_METRICS_MS = 3000  # collecting takes milliseconds from training, but a silent process must be noticed
TIMEOUT_S = 2.0
ENDLESS_S = (2**31 - 1) / 1000  # what a timeout of 0 means
SPANS_WAITING = 8192
EVENTS_WAITING = 2048
BATCH = 2048

_INTERVALS: Mapping[Signal, str] = {
    "metrics": "OTEL_METRIC_EXPORT_INTERVAL",
    "traces": "OTEL_BSP_SCHEDULE_DELAY",
    "logs": "OTEL_BLRP_SCHEDULE_DELAY",
}


@dataclass(frozen=True, slots=True)
class Target:
    """The endpoint, protocol and connection options for exporting one kind of telemetry, such as metrics."""

    protocol: Protocol = "grpc"
    endpoint: str = ""  # "": the exporter's default, which is on this host
    timeout_s: float = TIMEOUT_S
    # For gRPC only. The SDK's HTTP exporter reads these variables correctly itself.
    gzipped: bool = False
    insecure: bool = True  # without TLS
    certificate: str = ""  # a file in PEM format, as the next two
    client_key: str = ""
    client_certificate: str = ""

    @property
    def is_local(self) -> bool:
        try:
            host = urlsplit(self.endpoint if "://" in self.endpoint else f"//{self.endpoint}").hostname or "localhost"
            return host == "localhost" or ipaddress.ip_address(host).is_loopback
        except ValueError:
            return False


@dataclass(frozen=True, slots=True)
class Settings:
    targets: Mapping[Signal, Target]  # enabled signals only
    intervals_s: Mapping[Signal, float]
    calm_metrics_s: float  # export interval of a process's own metrics while it has no events
    spans_waiting: int = SPANS_WAITING
    events_waiting: int = EVENTS_WAITING
    span_batch: int = BATCH
    event_batch: int = BATCH
    brief_metrics_s: float = sampling.BRIEF_INTERVAL_S  # in a large job: of hosts, and of workers that are not sampled


def forget_empty(environment: MutableMapping[str, str] = os.environ) -> None:
    """Delete empty ``OTEL_*`` variables from the environment, because the specification treats them as unset.

    The SDK fails on some empty variables, and lets others override a more general variable.
    """
    for name in [name for name, value in environment.items() if name.startswith("OTEL_") and not value.strip()]:
        del environment[name]


def is_disabled(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether the user has switched the OpenTelemetry SDK off."""
    return environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def read_settings(environment: Mapping[str, str] = os.environ) -> Settings | None:
    """Parse the ``OTEL_*`` variables. Return None if all export is disabled; raise ConfigurationError if invalid."""
    if is_disabled(environment):
        return None
    wanted = [signal for signal in SIGNALS if _is_wanted(environment, signal)]
    if not wanted:
        return None
    return Settings(
        targets={signal: _target(environment, signal) for signal in wanted},
        intervals_s={signal: _interval_s(environment, signal, INTERVAL_MS) for signal in wanted},
        calm_metrics_s=_interval_s(environment, "metrics", CALM_METRICS_MS),
        brief_metrics_s=_interval_s(environment, "metrics", round(1000 * sampling.BRIEF_INTERVAL_S)),
        spans_waiting=_number(environment, "OTEL_BSP_MAX_QUEUE_SIZE", SPANS_WAITING),
        events_waiting=_number(environment, "OTEL_BLRP_MAX_QUEUE_SIZE", EVENTS_WAITING),
        span_batch=_number(environment, "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", BATCH),
        event_batch=_number(environment, "OTEL_BLRP_MAX_EXPORT_BATCH_SIZE", BATCH),
    )


def _is_wanted(environment: Mapping[str, str], signal: Signal) -> bool:
    """Return False if ``OTEL_<SIGNAL>_EXPORTER`` is "none". Any other value means OTLP."""
    return environment.get(f"OTEL_{signal.upper()}_EXPORTER", "").strip().lower() != "none"


def _target(environment: Mapping[str, str], signal: Signal) -> Target:
    def lookup(option: str) -> tuple[str, str]:
        """Return the name and value of an option's variable, preferring the signal's own over the general one."""
        names = [f"OTEL_EXPORTER_OTLP_{signal.upper()}_{option}", f"OTEL_EXPORTER_OTLP_{option}"]
        name = next((name for name in names if environment.get(name, "").strip()), names[1])
        return name, environment.get(name, "").strip()

    protocol = _protocol(*lookup("PROTOCOL"))
    endpoint = lookup("ENDPOINT")[1]
    scheme = endpoint.partition("://")[0].lower() if "://" in endpoint else ""
    return Target(
        protocol,
        endpoint,
        _timeout_s(*lookup("TIMEOUT")),
        protocol == "grpc" and _gzipped(*lookup("COMPRESSION")),
        scheme == "http" or not endpoint or (scheme != "https" and lookup("INSECURE")[1].lower() == "true"),
        lookup("CERTIFICATE")[1],
        lookup("CLIENT_KEY")[1],
        lookup("CLIENT_CERTIFICATE")[1],
    )


def _protocol(name: str, text: str) -> Protocol:
    for known in PROTOCOLS:
        if text.lower() == known:
            return known
    if text:
        raise ConfigurationError(f"{name} is {text!r}: it should be {' or '.join(PROTOCOLS)}")
    return "grpc"


def _gzipped(name: str, text: str) -> bool:
    if text.lower() not in ("gzip", "none", ""):
        raise ConfigurationError(f"{name} is {text!r}: it should be gzip or none")
    return text.lower() == "gzip"


def _timeout_s(name: str, text: str) -> float:
    if not text:
        return TIMEOUT_S
    if not (text.isascii() and text.isdigit()):
        raise ConfigurationError(f"{name} is {text!r}: it should be a whole number of milliseconds")
    return int(text) / 1000 or ENDLESS_S


def _interval_s(environment: Mapping[str, str], signal: Signal, default_ms: int) -> float:
    return _number(environment, _INTERVALS[signal], default_ms, least=10) / 1000


def _number(environment: Mapping[str, str], name: str, default: int, least: int = 1) -> int:
    text = environment.get(name, "").strip()
    try:
        value = int(float(text)) if text else default
    except ValueError, OverflowError:
        value = least - 1
    if value < least:
        raise ConfigurationError(f"{name} is {text!r}: it should be a whole number, at least {least}")
    return value
