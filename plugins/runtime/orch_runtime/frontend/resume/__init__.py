"""Selection of the checkpoint that a job resumes from."""
