"""Creation of the SDK's OTLP exporters, and their isolation from the script's logging and random numbers."""

import logging
import random
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.request import getproxies

from opentelemetry.sdk.logs.export import LogRecordExporter
from opentelemetry.sdk.metrics.export import MetricExporter
from opentelemetry.sdk.trace.export import SpanExporter

from orch_runtime.api.patches import Patch
from orch_telemetry_otlp.encoding import ResourceFor, SpanEncoder
from orch_telemetry_otlp.settings import Protocol, Settings, Signal, Target

RANDOM = Patch(
    "opentelemetry.*",
    reason="With telemetry, replaces the SDK's references to `random`, so that it does not advance the script's "
    "generator.",
)
ENCODER = Patch(
    "opentelemetry.exporter.otlp.proto.{grpc,http}.trace_exporter.encode_spans",
    reason="With telemetry, encodes orch's spans.",
)

LIBRARY = "opentelemetry.exporter.otlp"
# OTLP's retryable gRPC and HTTP status codes. Any other code is a permanent rejection of the data.
RETRYABLE: Final = frozenset(
    {"CANCELLED", "DEADLINE_EXCEEDED", "ABORTED", "OUT_OF_RANGE", "UNAVAILABLE", "DATA_LOSS", 429, 502, 503, 504}
)

_SHARED_RANDOM = random.random.__self__  # type: ignore[attr-defined]  # the generator behind `random`'s functions
_PACKAGES: Mapping[Protocol, str] = {"grpc": f"{LIBRARY}.proto.grpc", "http/protobuf": f"{LIBRARY}.proto.http"}
_NAMES: Mapping[Signal, tuple[str, str]] = {  # module and class
    "metrics": ("metric_exporter", "OTLPMetricExporter"),
    "traces": ("trace_exporter", "OTLPSpanExporter"),
    "logs": ("log_exporter", "OTLPLogExporter"),
}

logger = logging.getLogger(__name__)


class ExportErrorHandler(logging.Handler):
    """A log handler that keeps the SDK's latest export error, which the SDK reports only through logging."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.message = ""
        self.is_refusal = False  # the receiver rejected the data permanently

    def emit(self, record: logging.LogRecord) -> None:
        self.message = record.getMessage()
        self.is_refusal = any(map(_is_final, record.args or ()))

    def forget(self) -> None:
        self.message = ""
        self.is_refusal = False

    def attach(self) -> None:
        """Make this the only handler of the OTLP exporters' loggers, so that their messages are not printed."""
        logger = logging.getLogger(LIBRARY)
        logger.propagate = False
        logger.handlers = [self]
        for name in list(logging.root.manager.loggerDict):
            if name.startswith(f"{LIBRARY}."):
                logging.getLogger(name).filters.clear()  # the SDK's filters drop repeated messages


def _is_final(argument: object) -> bool:
    """Return True if a log argument is a gRPC or HTTP status code that is not retryable."""
    if isinstance(argument, Enum):
        return argument.name not in RETRYABLE
    return type(argument) is int and argument not in RETRYABLE


@dataclass(frozen=True, slots=True)
class SdkExporters:
    """The SDK's exporter for each signal, or None for a signal that is not sent."""

    metrics: MetricExporter | None
    traces: SpanExporter | None
    logs: LogRecordExporter | None

    def shutdown(self) -> None:
        """Shut down all exporters, which aborts exports in progress if the protocol allows it."""
        for exporter in (self.metrics, self.traces, self.logs):
            if exporter is not None:
                exporter.shutdown()


def preload(settings: Settings) -> None:
    """Import the SDK's exporter modules that :func:`connect` will need."""
    for signal, target in settings.targets.items():
        _module(signal, target.protocol)


def isolate_random() -> None:
    """Patch all loaded OpenTelemetry modules to use a private random generator. A later call patches newer modules.

    Training is bit-for-bit reproducible, which includes the script's use of `random`. The SDK also draws from it, for
    ids, retry jitter and exemplar sampling. It does so in another thread, and more often if the receiver is slow.
    """
    own = random.Random()
    for module in [module for name, module in [*sys.modules.items()] if name.partition(".")[0] == "opentelemetry"]:
        for attribute, value in list(vars(module).items()):
            if value is random:
                RANDOM.set(module, attribute, own)
            elif getattr(value, "__self__", None) is _SHARED_RANDOM:
                RANDOM.set(module, attribute, getattr(own, value.__name__))


def connect(settings: Settings, resource_for: ResourceFor) -> SdkExporters:
    """Create an SDK exporter for each enabled signal. Nothing is sent before the first export.

    Errors that the SDK raises for environment variables that it reads itself are passed on.
    """
    exporters: dict[Signal, Any] = {}
    for signal, target in settings.targets.items():
        module = _module(signal, target.protocol)
        if signal == "traces":  # the only SDK function that is replaced; tests check that it still exists
            ENCODER.set(module, "encode_spans", SpanEncoder(resource_for, module.encode_spans))
        options = _for_grpc(target) if target.protocol == "grpc" else _for_http(target)
        exporters[signal] = getattr(module, _NAMES[signal][1])(timeout=target.timeout_s, **options)
    return SdkExporters(exporters.get("metrics"), exporters.get("traces"), exporters.get("logs"))


def _for_grpc(target: Target) -> dict[str, Any]:
    import grpc

    options: dict[str, Any] = {
        "insecure": target.insecure,
        "compression": grpc.Compression.Gzip if target.gzipped else grpc.Compression.NoCompression,
    }
    if target.is_local:
        options["channel_options"] = (("grpc.enable_http_proxy", 0),)
    if not target.insecure and (target.certificate or target.client_certificate):
        files = (target.certificate, target.client_key, target.client_certificate)
        options["credentials"] = grpc.ssl_channel_credentials(*map(_content, files))
    return options


def _content(file: str) -> bytes | None:
    """Read a certificate or key file. Return None if no path is given or the file is unreadable.

    A wrong path is only logged, because it must not fail the job.
    """
    try:
        return Path(file).read_bytes() if file else None
    except OSError as error:
        logger.warning("event=telemetry-certificate why=%r", str(error))
        return None


def _for_http(target: Target) -> dict[str, Any]:
    """Return extra options for an HTTP exporter: a session that bypasses proxies if the target is on loopback."""
    if not target.is_local or not getproxies():
        return {}
    import requests

    session = requests.Session()
    session.trust_env = False
    return {"session": session}


def _module(signal: Signal, protocol: Protocol) -> Any:
    return import_module(f"{_PACKAGES[protocol]}.{_NAMES[signal][0]}")
