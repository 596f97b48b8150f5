"""The command `orch replay`, which repeats past steps of a job in one process."""
