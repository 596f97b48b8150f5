"""The coordinator process, which holds a replica of the cluster state. One coordinator of a job is the leader."""
