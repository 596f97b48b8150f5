"""The options, the choice of checkpoints and the terminal output that `cli` and `cluster` share."""
