"""Reporting of a job's status, events, logs and terminal output by its agent."""
