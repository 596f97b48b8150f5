"""Clients of a job's coordinators."""

from orch_runtime.rpc import client
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode
