"""Keeps a run from changing the user's files. Each mechanism works without privileges and applies to all code.

``python -m orch_check.sandbox MODE FOLDER NETWORK [COMMAND...]`` confines itself and executes the command. The command
can write to FOLDER/shared, which `orch check` reads.
"""

OVERLAY, READ_ONLY, NONE = "overlay", "read-only", "none"
MODES = (OVERLAY, READ_ONLY, NONE)  # the strongest first
SHARED = "shared"
UNAVAILABLE = 125  # the exit code if this system does not allow the mode
