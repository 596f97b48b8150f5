"""Starting child processes, capturing their output and noticing when they exit."""
