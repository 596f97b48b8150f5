"""Facilities for the processes of one host: shared memory, locks, files and priorities.

This package uses neither torch nor the network.
"""
