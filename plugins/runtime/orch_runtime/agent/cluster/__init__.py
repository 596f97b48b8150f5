"""The agents of a job on several hosts, with their duties, the fleet and the launcher."""
