"""Jobs on several hosts: their commands, their agents, and the fleet that a launcher keeps running.

This package builds on `agent` and on the shared parts of `cli`. A job on one host imports none of it.
"""
