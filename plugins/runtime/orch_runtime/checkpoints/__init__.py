"""Access to stored checkpoints without torch: listing them, choosing the run to resume, and reading tensor bytes."""
