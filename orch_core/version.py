"""The version of all of orch's distributions. Their builds read this file, so it must import nothing."""

__version__ = "0.2.0"
