"""A launcher backend that runs orch's agents on Kubernetes."""
