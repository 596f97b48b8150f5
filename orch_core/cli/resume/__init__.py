"""Selection of the checkpoint that a job resumes from, and cleanup of earlier runs."""
