"""The fault-tolerance protocol, as pure functions and state machines that the simulator can also run.

Nothing in this package uses I/O, clocks, threads, unseeded randomness, torch or gRPC.
"""
