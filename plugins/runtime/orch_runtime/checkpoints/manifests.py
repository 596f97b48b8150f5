"""Functions that list, describe and delete checkpoints through their manifests, without reading any tensor.

:mod:`orch_runtime.worker.checkpoint.storage_format` describes the layout of a checkpoint.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, cast

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.guard import format_steps
from orch_core.contracts.ids import GlobalStep, Step
from orch_runtime.checkpoints import doubts
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, PartRow, ReferencesRow
from orch_runtime.protocol.checkpoint.names import age_of as age_of
from orch_runtime.protocol.checkpoint.names import is_continued as is_continued
from orch_runtime.protocol.checkpoint.names import name_of as name_of
from orch_runtime.protocol.checkpoint.names import run_of as run_of
from orch_runtime.protocol.checkpoint.names import step_of as step_of
from orch_runtime.protocol.keep_best import Metric

FORMAT = 1
SHARDED_FORMAT = 2  # written by workers with several processes: a tensor may be spread over several files
POOLED_FORMAT = 3  # either of the two, with references to tensors in the store's pool
BLOCKS_FORMAT = 4  # with the blocks of partitioned weights, and possibly with references to the pool
BASES_FORMAT = 5  # like format 4, but some blocks are stored as changes to bases in the pool
MANIFEST = "manifest.json"
LAST: Final = "last"  # a manifest's first entry: whether the workers wrote this checkpoint as they exited
FINISHED = "steps"  # the value of LoopProgress.end_reason when the script has done all its steps
WEIGHTS = "model/"  # the key prefix of parameters and buffers
SCALES = "quantization scales"  # the object in a state that has the scales of quantized weights
CLAIM = "claim"  # the file that decides which of several failing workers writes a checkpoint
COMPARED = "compared"  # an empty file: the members' states were equal when the checkpoint was taken

_PART = (
    r"part-\d+-of-\d+(\.(save|alone|rank|extra)-\d+)*\.(json|((pooled|tables)\.)?safetensors|[0-9a-f]{12}\.references)"
)
_OWN_KEY = re.compile(rf"[0-9a-f]{{11}}-step-\d{{9,}}-\d+/(manifest\.json|{CLAIM}|{COMPARED}|{_PART}(\.damaged)?)")


def is_own(key: str) -> bool:
    """Return whether `key` names a file that orch writes for a checkpoint. Users keep other files in stores, too."""
    return _OWN_KEY.fullmatch(key) is not None


def found(store: CheckpointStore) -> list[str]:
    """Return the names of all complete checkpoints (those with a manifest) in `store`, oldest first."""
    return sorted(whole(store.list("")), key=age_of)


def in_doubt(store: CheckpointStore) -> set[str]:
    """Return the names of the checkpoints that are flagged as possibly corrupted because workers' states differed.

    See :mod:`orch_runtime.checkpoints.doubts`.
    """
    keys = [*store.list("")]
    return doubts.among(whole(keys), keys)


def whole(keys: Iterable[str]) -> list[str]:
    """Return the names of the checkpoints whose manifest is among the store keys `keys`, in the order of the keys."""
    return [key.partition("/")[0] for key in keys if key.endswith(f"/{MANIFEST}") and is_own(key)]


def exists(store: CheckpointStore, name: str, *, listing: bool = False, last: bool = False) -> bool:
    """Return whether the checkpoint `name` is complete, which takes a single request for its manifest.

    If `listing` is true, the checkpoint's files are listed first, to bypass the cache of a network file system. If
    `last` is true, the checkpoint must also be the job's final one, and not an earlier save of the same step.
    """
    if listing and name not in whole(store.list(f"{name}/")):
        return False
    mark = json.dumps({LAST: True}).removesuffix("}").encode()
    try:
        return store.get(f"{name}/{MANIFEST}", 0, len(mark)) == mark or not last
    except KeyError:
        return False


def halves(keys: Iterable[str]) -> dict[str, list[str]]:
    """Find the incomplete checkpoints among a store's `keys`, and map the name of each to its files' keys.

    An incomplete checkpoint has no manifest. Either it is still being written, or its writers have died.
    """
    keys_by_name: dict[str, list[str]] = {}
    for key in keys:
        if is_own(key):
            keys_by_name.setdefault(key.partition("/")[0], []).append(key)
    return {name: files for name, files in keys_by_name.items() if f"{name}/{MANIFEST}" not in files}


def at_least_as_new(store: CheckpointStore, name: str, *, last: bool = False) -> str:
    """Return the name of a complete checkpoint of the same run that is at least as new as `name`, or "".

    Both its step and its view number must be at least as high. A higher step from an earlier view does not count,
    because the run may have found that checkpoint damaged and returned to an older one. If `last` is true, only a job's
    final checkpoint counts.
    """
    run, view, step = age_of(name)
    ages = ((other, age_of(other)) for other in reversed(found(store)))
    newer = (other for other, age in ages if age[0] == run and age[1] >= view and age[2] >= step)
    return next((other for other in newer if not last or exists(store, other, last=True)), "")


def jobs(store: CheckpointStore) -> list[str]:
    """Return the jobs that have a checkpoint in a store shared by several jobs, the most recently started first."""
    keys = [key.split("/") for key in store.list("") if key.endswith(f"/{MANIFEST}")]
    newest = {job: name for job, name, _ in sorted(key for key in keys if is_own("/".join(key[1:])))}
    return sorted(newest, key=newest.__getitem__, reverse=True)


def origins(manifest: Manifest) -> tuple[str, ...]:
    """Return the names of the earlier checkpoints from which training was resumed on the way to this checkpoint.

    The oldest comes first.
    """
    recorded = manifest["header"].get("origins")
    # older releases list all they knew in "resumed"
    return tuple(manifest.get("resumed", ()) if recorded is None else recorded)


def digest(data: bytes | Sequence[str]) -> str:
    """Return a short hash of a script or its arguments.

    Manifests store only the hash, as both may contain passwords.
    """
    return hashlib.sha256(data if isinstance(data, bytes) else json.dumps(list(data)).encode()).hexdigest()[:16]


def read(store: CheckpointStore, name: str) -> Manifest:
    """Read the manifest of the checkpoint `name`.

    Raises:
        KeyError: The checkpoint has no manifest.
        MalformedMessage: The manifest is damaged or has another format version.
    """
    try:
        manifest: Any = json.loads(store.get(f"{name}/{MANIFEST}"))
        version = manifest["format"]
    except (ValueError, TypeError, LookupError) as error:
        if isinstance(error, KeyError) and error.args == (f"{name}/{MANIFEST}",):
            raise
        raise MalformedMessage(f"the manifest of checkpoint {name} cannot be read: {error!r}") from error
    if version not in (FORMAT, SHARDED_FORMAT, POOLED_FORMAT, BLOCKS_FORMAT, BASES_FORMAT):
        raise MalformedMessage(f"checkpoint {name} has format {version}; this program reads {FORMAT} to {BASES_FORMAT}")
    return cast("Manifest", dict(manifest))


def is_sharded(manifest: Manifest) -> bool:
    """Return whether the checkpoint was written by workers that each consist of several processes."""
    return "procs_per_worker" in manifest


def format_of(manifest: Manifest) -> int:
    """Return the oldest format version that can represent a checkpoint, so that older releases can read it, too."""
    if "partitioned" in manifest:
        return BASES_FORMAT if any("bases" in row for row in manifest["parts"]) else BLOCKS_FORMAT
    if any("references" in row for row in manifest["parts"]):
        return POOLED_FORMAT
    return SHARDED_FORMAT if is_sharded(manifest) else FORMAT


def reference_files(rows: Iterable[PartRow]) -> list[ReferencesRow]:
    """Return the entries of the files in which the parts `rows` list the tensors that they use in the pool."""
    return [file for row in rows for file in (row.get("references"), row.get("bases")) if file is not None]


def files(manifest: Manifest) -> list[str]:
    """Return the keys of the files in a checkpoint's folder that are needed to load it, apart from the manifest."""
    rows = manifest.get("parts", ())
    return [*(row["key"] for row in rows), *(file["key"] for file in reference_files(rows))]


def own_bytes(manifest: Manifest) -> int:
    """Return the size in bytes of the tensor files that belong to this checkpoint alone.

    Frozen tensors that are stored once for all checkpoints are not counted.
    """
    return sum(int(row["bytes"]) for row in manifest["parts"])


def pooled_bytes(manifest: Manifest) -> int:
    """Return the size of a checkpoint's pooled tensors, which are stored once and shared between checkpoints."""
    return sum(int(file["pooled_bytes"]) for file in reference_files(manifest["parts"]))


def added_bytes(manifest: Manifest) -> int:
    """Return how many bytes of pooled tensors had to be uploaded for this checkpoint.

    Such tensors are stored once for all checkpoints, so those that were already in the store do not count.
    """
    return sum(int(file["added_bytes"]) for file in reference_files(manifest["parts"]))


def total_bytes(manifest: Manifest) -> int:
    """Return the number of bytes that reading the whole checkpoint takes."""
    return own_bytes(manifest) + pooled_bytes(manifest)


def known(name: str, manifest: Manifest) -> Checkpoint:
    """Return the summary of a manifest that is used to decide which checkpoints to keep.

    Older releases did not record whether weights contain NaN or infinity, so their checkpoints count as finite.
    """
    return Checkpoint(
        name,
        global_step(manifest),
        own_bytes(manifest),
        not spoilt(manifest),
        is_beginning(manifest),
        manifest.get("measured", {}),
        manifest.get("logged", {}),
        reported=tuple(manifest["header"].get("guard", {}).get("reported", ())),
    )


def skipped_steps(manifest: Manifest) -> str:
    """Return the training steps that the job had skipped when it took the checkpoint.

    The result is text in the format of the option ``--skip-steps``.
    """
    return format_steps(manifest["header"].get("guard", {}).get("skipped", ()))


def metric(manifest: Manifest) -> Metric | None:
    """Return the metric by which the checkpoint's job ranked its checkpoints, or None without ``--keep-best``."""
    return Metric.of(manifest["keep_best"]) if manifest.get("keep_best") else None


def values(manifest: Manifest) -> dict[str, float]:
    """Return the metrics that the script logged for a checkpoint, by name.

    A metric may be recorded in several ways. The first choice is a value measured on exactly these weights, for example
    in an evaluation. The second is the mean over recent steps, and the third is the value of the last step.
    """
    header = manifest["header"]
    return {
        **header.get("means", {}),
        **header.get("outer", {}),
        **manifest.get("logged", {}),
        **manifest.get("measured", {}),
    }


def spoilt(manifest: Manifest) -> str:
    """Return the name of a weight in the checkpoint that contains NaN or infinity, or "" if none is known."""
    return next((str(row["spoilt"]) for row in manifest["parts"] if row.get("spoilt")), "")


def delete(store: CheckpointStore, name: str) -> None:
    """Delete a checkpoint, starting with its manifest so that no reader uses the remaining files.

    Tensors in the store's shared area are not deleted here. :class:`orch_runtime.checkpoints.tensor_pool.Sweeper`
    deletes them later if no checkpoint uses them.
    """
    delete_keys(store, [f"{name}/{MANIFEST}", *store.list(f"{name}/")])


def delete_keys(store: CheckpointStore, keys: Iterable[str]) -> None:
    """Delete the checkpoint files `keys`, beginning with the manifests. Skip files that orch did not write."""
    unique = dict.fromkeys(filter(is_own, keys))
    for_each(store.delete, [key for key in unique if key.endswith(f"/{MANIFEST}")])
    for_each(store.delete, [key for key in unique if not key.endswith(f"/{MANIFEST}")])


def is_beginning(manifest: Manifest) -> bool:
    """Return whether a job can resume from the checkpoint.

    Some jobs can resume only at the start of an epoch, which their manifests record in the flag `irregular`. A
    checkpoint that such a job wrote in the middle of an epoch can be exported, but not resumed.
    """
    header = manifest["header"]
    return not header["irregular"] or Cursor.of(header["cursor"]).is_epoch_start


def global_step(manifest: Manifest) -> GlobalStep:
    """Return the number of global steps that were done when the checkpoint was taken."""
    return Cursor.of(manifest["header"]["cursor"]).global_step(Step(int(manifest["step"])))


def is_end(manifest: Manifest) -> bool:
    """Return whether the checkpoint was taken after all epochs or steps that the script asked for."""
    header = manifest["header"]
    limit = Training(*header["training"]).limit
    return header["over"] == FINISHED or (limit is not None and global_step(manifest) >= limit)


def planned(manifest: Manifest) -> int | None:
    """Return the total number of global steps that the job plans, or None if that cannot be known."""
    return Training(*manifest["header"]["training"]).steps
