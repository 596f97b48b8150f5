"""The agent: the process on each host that starts, monitors and restarts workers and coordinators."""
