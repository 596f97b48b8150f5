"""What `cli` and `cluster` share to start a job and show it: options, checkpoints to resume, and terminal output."""
