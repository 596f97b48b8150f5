"""Adapting the state in a checkpoint to the script that resumes from it."""
