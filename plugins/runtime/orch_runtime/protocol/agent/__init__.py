"""The decisions of an agent: which processes and hosts to start, restart and stop."""
