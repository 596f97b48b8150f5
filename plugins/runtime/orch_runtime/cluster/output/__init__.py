"""The output of launched agents, which brings logs, curves and the job's status to the submitting host."""
