"""A gradient sync strategy for orch that compresses each gradient matrix into two low-rank factors."""
