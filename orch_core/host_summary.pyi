from orch_runtime.host_summary import *  # noqa: F403
