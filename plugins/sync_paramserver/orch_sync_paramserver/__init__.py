"""A gradient sync strategy for orch that shards the optimizer state across workers or dedicated servers."""
