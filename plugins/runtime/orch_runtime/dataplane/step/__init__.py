"""The gradient exchange of one step, from the first bucket to the barrier."""
