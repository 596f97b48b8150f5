"""The `orch torchrun` command, which runs scripts that were written for torchrun."""
