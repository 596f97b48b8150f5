"""The conformance suite for gradient sync strategies."""

from orch_testing.sync import *  # noqa: F403
