"""Test support for plugin authors and the demo plugin: conformance suites, fakes, and helpers that run real jobs."""
