"""The conformance suites for consensus backends."""

from orch_testing.consensus import *  # noqa: F403
