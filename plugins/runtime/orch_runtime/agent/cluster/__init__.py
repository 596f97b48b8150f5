"""The parts of an agent that only jobs of `orch run --on` need: its duties, the fleet and the launcher."""
