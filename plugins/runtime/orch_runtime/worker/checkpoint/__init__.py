"""Writing, reading, exporting and deleting checkpoints from a worker."""
