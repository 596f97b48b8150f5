"""A gradient sync strategy for orch that quantizes gradients to 8 bits per value."""
