"""A gradient sync strategy for orch that computes the plain mean of all gradients."""
