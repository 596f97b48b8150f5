"""The command `orch check`, which tests within a few steps whether a script is safe on orch."""
