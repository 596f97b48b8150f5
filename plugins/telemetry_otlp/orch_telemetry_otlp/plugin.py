"""The plugin entry point ``orch.telemetry:otlp``. The SDK is imported only when an exporter is created."""

from orch_core.contracts.exporter import Exporter, ProcessResource
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_make_exporter(resource: ProcessResource) -> Exporter | None:
    """Create the process's OTLP exporter, or return None if the ``OTEL_*`` variables disable all export.

    Raises ConfigurationError if a variable has an invalid value.
    """
    from orch_telemetry_otlp.settings import forget_empty, read_settings

    forget_empty()
    settings = read_settings()
    if settings is None:
        return None
    from orch_telemetry_otlp.exporter import OtlpExporter

    return OtlpExporter(resource, settings)


@hookimpl
def orch_attach_exporter(resource: ProcessResource, receiver: str, token: str) -> Exporter | None:
    """Create the exporter for an attached dashboard, or return None if ``OTEL_SDK_DISABLED`` forbids all telemetry."""
    from orch_telemetry_otlp.settings import is_disabled

    if is_disabled():
        return None
    from orch_telemetry_otlp.attached_exporter import AttachedExporter

    return AttachedExporter(resource, receiver, token)
