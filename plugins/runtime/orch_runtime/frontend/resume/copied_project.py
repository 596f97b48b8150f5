"""The check that keeps a copy of a project from resuming in the checkpoint store of the original."""

import shlex
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_runtime.agent import folder
from orch_runtime.agent.moved_project import DEFAULT_HOME


def refuse_shared_store(path: Path, spec: JobSpec) -> None:
    """Raise ConfigurationError if the job folder `path` is a copy that uses its original's checkpoint location.

    Resuming such a copy would delete the original job's checkpoints as newer ones are written. The original job would
    later resume from the copy's checkpoints.
    """
    try:
        original = Path(folder.read_description(path).directory, DEFAULT_HOME, path.name)
        if not spec.shares_place or original.samefile(path):
            return
        original_store = folder.read_description(original).spec.checkpoint
    except ConfigurationError, OSError:  # the project has moved, or this host has never run the job
        return
    if original_store.rstrip("/") == spec.checkpoint.rstrip("/"):
        job = shlex.quote(path.name)
        raise ConfigurationError(
            f"job {path.name} is a copy of {original}, whose checkpoints in {original_store} it would delete: run "
            f"`orch checkpoint copy --job {job} PLACE` and resume with `--checkpoint PLACE`, or remove the original"
        )
