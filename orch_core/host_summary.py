"""The summary of a large job's workers by host. The runtime implements this module."""

from orch_runtime.host_summary import *  # noqa: F403
