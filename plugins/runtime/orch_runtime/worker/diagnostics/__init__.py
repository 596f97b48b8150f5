"""Detection of scripts whose results would differ between workers or from plain Python."""
