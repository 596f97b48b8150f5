"""The part of `orch replay` that runs in the process of the script."""
