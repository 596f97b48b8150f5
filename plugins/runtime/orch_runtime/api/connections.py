"""The client of a job's coordinators."""

from orch_runtime.rpc.client import Inspector
