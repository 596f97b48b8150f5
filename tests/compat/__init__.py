"""The tests of orch with other versions of Python and of the libraries: `make compat`."""
