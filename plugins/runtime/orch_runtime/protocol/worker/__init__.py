"""The state machines of a worker: joining a view, running a step and catching up."""
