"""The place in a job's folder for checkpoints that belong into a shared store, but have not arrived there.

A worker writes its final state there if the store fails (:mod:`orch_runtime.worker.checkpoint.local_copy`). Commands
and resumed workers read these *local copies* as if they were in the store.
"""

from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.job import JobSpec
from orch_runtime.checkpoints import manifests

FOLDER = "unsent"


def folder_of(spec: JobSpec, home: Path) -> Path:
    """Return the folder of a job's local copies for its present store. `home` contains the folders of all jobs."""
    return home / spec.name / FOLDER / manifests.digest([spec.checkpoint.rstrip("/")])[:8]


def own_folder(spec: JobSpec, home: Path) -> Path:
    """Return where the job's own folder holds checkpoints: all of them by default, and otherwise the local copies."""
    return folder_of(spec, home) if spec.shares_place else Path(spec.checkpoint_url(str(home)))


def is_copy(place: str) -> bool:
    """Return whether `place`, the path or URL of a checkpoint, is that of a local copy."""
    return Path(place).parts[-3:-2] == (FOLDER,)


def existing(spec: JobSpec, home: Path) -> CheckpointStore | None:
    """Open the store of a job's local copies, or return None if it has none."""
    if not spec.shares_place or not any((folder := folder_of(spec, home)).glob(f"*/{manifests.MANIFEST}")):
        return None
    return plugins.installed().make_checkpoint_store(str(folder))
