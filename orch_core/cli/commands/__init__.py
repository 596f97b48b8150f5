"""The subcommands of `orch`. Each one is imported only when it is used."""
