"""Real jobs for tests, whose processes a test can kill."""

from orch_testing.live import *  # noqa: F403
