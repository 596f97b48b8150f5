"""The client of a job's coordinators."""

from orch_runtime.rpc import client
