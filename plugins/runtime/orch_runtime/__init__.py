"""The runtime of orch: the protocol, the data plane, and the processes and commands of a job."""
