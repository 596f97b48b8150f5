"""The conformance suite for checkpoint stores."""

from orch_testing.checkpoint import *  # noqa: F403
