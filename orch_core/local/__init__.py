"""Facilities for the processes of one host: shared memory, locks, files and priorities.

This package uses no third-party library and no network.
"""
