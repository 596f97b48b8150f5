"""The tests of the core. A package, so that all tests can import `tests.support` and `tests.simulator`."""
