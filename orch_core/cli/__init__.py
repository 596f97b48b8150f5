"""The `orch` command line.

`main` selects a subcommand from `commands`. The other modules hold what several subcommands share: option parsing,
checkpoint selection, terminal output and multi-host startup.
"""
