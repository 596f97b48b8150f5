"""The programs that an agent starts: the fork server, the store, and the ranks that run the script."""
