"""Starting and joining jobs that span several hosts."""
