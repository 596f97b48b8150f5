"""The repetition of a job's past steps in one process, for `orch replay`."""
