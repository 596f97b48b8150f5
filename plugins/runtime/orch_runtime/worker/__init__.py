"""The worker process, and the training API that its script calls."""
