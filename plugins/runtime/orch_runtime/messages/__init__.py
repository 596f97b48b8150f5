"""The statuses and thread stacks that workers and agents send to the leading coordinator."""
