"""The entry points ``orch.checkpoint:s3``, ``gs`` and ``az``, which store checkpoints in a folder of a bucket."""

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_make_checkpoint_store(url: str) -> CheckpointStore:
    """Return a checkpoint store for a folder in a bucket, without contacting the store.

    `url` is ``s3://bucket/folder``, ``gs://bucket/folder`` or ``az://container/folder``.
    """
    from orch_checkpoint_obstore.store import BucketStore

    return BucketStore(url)
