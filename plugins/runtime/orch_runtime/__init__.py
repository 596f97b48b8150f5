"""The runtime of orch: its workers, agents and coordinators, the communication between them, and its commands."""
