from orch_testing.sync import *  # noqa: F403
