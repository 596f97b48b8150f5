"""The checks of `orch doctor`."""
