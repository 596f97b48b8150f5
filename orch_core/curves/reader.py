"""The reader of a job's logged values. The runtime implements this module."""

from orch_runtime.curves.reader import *  # noqa: F403
