"""The location of the script that a worker runs, which is in a copy of its folder after `--send-folder`."""

import os

VARIABLE = "ORCH_SCRIPT_COPY"  # the copy's path, set by the agent


def script_path(path: str) -> str:
    """Return the file to run for the script `path` on the job's command line."""
    copy = os.environ.get(VARIABLE)
    return os.path.join(copy, os.path.basename(path)) if copy else path


def module_folder() -> str:
    """Return the folder in which ``-m MODULE`` looks first."""
    return os.environ.get(VARIABLE) or os.getcwd()
