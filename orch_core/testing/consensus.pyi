from orch_testing.consensus import *  # noqa: F403
