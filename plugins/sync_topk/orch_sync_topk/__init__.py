"""A gradient sync strategy for orch that sends only the largest entries of each gradient, with error feedback."""
