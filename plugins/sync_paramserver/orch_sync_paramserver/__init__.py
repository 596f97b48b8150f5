"""A gradient sync strategy for orch in which only a parameter's owners hold its optimizer state and update it."""
