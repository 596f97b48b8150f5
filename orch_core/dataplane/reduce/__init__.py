"""Collective operations that add in a fixed order, so that the result has the same bits everywhere."""
