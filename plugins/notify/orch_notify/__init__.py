"""Notifications about the end or the stall of a job, for `--notify`."""
