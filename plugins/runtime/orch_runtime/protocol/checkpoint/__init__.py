"""The division of a checkpoint into parts, and the retention policy."""
