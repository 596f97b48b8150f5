"""The division of samples, shards, sums and optimizer state among the members of a view."""
