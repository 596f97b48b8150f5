"""A launcher backend that runs orch's agents on a Ray cluster."""
