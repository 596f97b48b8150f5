"""The data plane, which sums gradients over all members of a view."""
