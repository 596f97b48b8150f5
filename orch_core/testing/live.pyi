from orch_testing.live import *  # noqa: F403
