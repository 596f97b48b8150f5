"""The execution of one step on a worker: passes, gradient exchange and state transfers."""
