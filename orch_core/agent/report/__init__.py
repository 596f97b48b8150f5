"""What an agent reports about its job: status, events, logs and terminal output."""
