from orch_testing.checkpoint import *  # noqa: F403
