"""The dashboard plugin: stores a job's OpenTelemetry data, and serves charts, queries, alerts and advice."""
