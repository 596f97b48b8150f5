"""The delivery of a job's events to observer plugins, which run in processes of their own next to an agent."""
