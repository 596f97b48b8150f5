"""The plugin that exports orch's telemetry over OTLP: `orch run --telemetry otlp`."""
