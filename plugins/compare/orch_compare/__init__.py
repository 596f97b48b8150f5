"""The command `orch plugins compare`, which trains a script with several sync strategies."""
