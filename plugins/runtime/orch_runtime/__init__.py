"""The runtime of orch: the protocol, the data plane, and the processes and commands of a job."""

from orch_runtime import legacy

legacy.connect_probe()
