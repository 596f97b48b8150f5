"""A launcher backend that runs orch's agents as Slurm jobs."""
