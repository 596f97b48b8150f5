from orch_runtime.curves.file_format import *  # noqa: F403
