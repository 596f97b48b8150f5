"""The `orch` command, which lists the plugins and loads their subcommands."""
