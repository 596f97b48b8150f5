"""The command line of `orch torchrun`."""
