"""Collective operations that add in a fixed order, so that every member gets a bit-identical result."""
