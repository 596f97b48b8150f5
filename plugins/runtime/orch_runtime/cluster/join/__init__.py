"""The side of a host that joins a job and runs some of its workers."""
