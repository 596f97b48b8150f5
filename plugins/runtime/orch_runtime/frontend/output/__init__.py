"""Terminal output of a job: progress, history, outcome and the command that resumes it."""
