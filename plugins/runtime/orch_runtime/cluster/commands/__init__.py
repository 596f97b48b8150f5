"""The subcommands `orch attach`, `agent`, `worker` and `coordinator`."""
