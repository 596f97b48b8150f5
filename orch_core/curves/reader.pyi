from orch_runtime.curves.reader import *  # noqa: F403
