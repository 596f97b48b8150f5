"""The subcommands of `orch` that start, show and steer jobs."""
