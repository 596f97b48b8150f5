"""What is in a store of checkpoints, without reading any tensor: :mod:`orch_core.worker.checkpoint.storage_format`."""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep, Step
from orch_core.contracts.metric import Metric

FORMAT = 1
MANIFEST = "manifest.json"
FINISHED = "steps"  # why there are no more steps: see Stepper.over
WEIGHTS = "model/"  # how the keys of parameters and buffers begin


def found(store: CheckpointStore) -> list[str]:
    """The names of all checkpoints with a manifest, oldest first."""
    return sorted(whole(store.list("")), key=age_of)


def whole(keys: Iterable[str]) -> list[str]:
    """The same, of a store's keys in order."""
    return [key.partition("/")[0] for key in keys if key.endswith(f"/{MANIFEST}")]


def halves(keys: Iterable[str]) -> dict[str, list[str]]:
    """The keys of each one that has no manifest: it is being written, or its writers are dead."""
    found: dict[str, list[str]] = {}
    for key in keys:
        found.setdefault(key.partition("/")[0], []).append(key)
    return {name: inside for name, inside in found.items() if f"{name}/{MANIFEST}" not in inside}


def as_new_as(store: CheckpointStore, name: str) -> str:
    """A whole checkpoint of the same run, of the same or a later step and view; "" if there is none. One of an earlier
    view may be damaged: then the run has gone back since."""
    run, view, step = age_of(name)
    ages = ((other, age_of(other)) for other in reversed(found(store)))
    return next((other for other, age in ages if age[0] == run and age[1] >= view and age[2] >= step), "")


def jobs(store: CheckpointStore) -> list[str]:
    """Of a place that several jobs share, which have a checkpoint; the one with the newest one first."""
    keys = [key.split("/") for key in store.list("") if key.endswith(f"/{MANIFEST}")]
    newest = {job: name for job, name, _ in sorted(key for key in keys if len(key) == 3)}
    return sorted(newest, key=newest.__getitem__, reverse=True)


def name_of(started_at: float, step: int, view: int) -> str:
    """`started_at`: when the job did, Unix seconds. So the names of a job that resumes another one come later."""
    return f"{int(1000 * started_at):011x}-step-{step:09d}-{view}"


def step_of(name: str) -> int | None:
    """What :func:`name_of` was given. None: the name is not one of its."""
    found = re.search(r"-step-(\d+)-", name)
    return None if found is None else int(found[1])


def age_of(name: str) -> tuple[str, int, int]:
    """Sorts names by when they were written. Not by the step: a run whose newest ones could not be read has gone back,
    in a later view."""
    found = re.search(r"-step-(\d+)-(\d+)", name)
    return (run_of(name), int(found[2]), int(found[1])) if found is not None else (run_of(name), 0, 0)


def run_of(name: str) -> str:
    """Equal for all checkpoints between a job's start and its end, and for their keys."""
    return name.partition("-")[0]


def origins(manifest: Mapping[str, Any]) -> tuple[str, ...]:
    """The checkpoints with which the run that has written this one began, and those before it; the oldest first."""
    found = manifest["header"].get("origins")
    return tuple(manifest.get("resumed", ()) if found is None else found)  # releases without them named all they knew


def digest(data: bytes | Sequence[str]) -> str:
    """Of a script, or of its arguments: manifests do not repeat them, because they may contain passwords."""
    return hashlib.sha256(data if isinstance(data, bytes) else json.dumps(list(data)).encode()).hexdigest()[:16]


def is_continued(name: str, origins: Iterable[str]) -> bool:
    """Whether a run with these origins contains the training of the checkpoint `name`, of another run. What that run
    wrote later is not part of it: it may still be alive elsewhere."""
    return any(run_of(name) == run_of(origin) and age_of(name) <= age_of(origin) for origin in origins)


def read(store: CheckpointStore, name: str) -> Mapping[str, Any]:
    """A checkpoint's manifest. Raises MalformedMessage, KeyError if there is none."""
    try:
        manifest: Any = json.loads(store.get(f"{name}/{MANIFEST}"))
        known = manifest["format"]
    except (ValueError, TypeError, LookupError) as error:
        if isinstance(error, KeyError) and error.args == (f"{name}/{MANIFEST}",):
            raise
        raise MalformedMessage(f"the manifest of checkpoint {name} cannot be read: {error!r}") from error
    if known != FORMAT:
        raise MalformedMessage(f"checkpoint {name} has format {known}; this program reads {FORMAT}")
    return dict(manifest)


def known(name: str, manifest: Mapping[str, Any]) -> Checkpoint:
    """What a manifest says of its checkpoint. One of an earlier release does not say that its weights are spoilt."""
    return Checkpoint(
        name,
        made(manifest),
        sum(int(row["bytes"]) for row in manifest["parts"]),
        not spoilt(manifest),
        is_beginning(manifest),
        manifest.get("measured", {}),
        manifest.get("logged", {}),
    )


def metric(manifest: Mapping[str, Any]) -> Metric | None:
    """By which the best checkpoint of its job is chosen."""
    return Metric.of(manifest["keep_best"]) if manifest.get("keep_best") else None


def values(manifest: Mapping[str, Any]) -> dict[str, float]:
    """What the script has logged of this state: the last step's values where there is nothing better."""
    header = manifest["header"]
    return {
        **header.get("means", {}),
        **header.get("outer", {}),
        **manifest.get("logged", {}),
        **manifest.get("measured", {}),
    }


def spoilt(manifest: Mapping[str, Any]) -> str:
    """The name of a weight with a NaN or an infinity in it. "": there is none, as far as is known."""
    return next((str(row["spoilt"]) for row in manifest["parts"] if row.get("spoilt")), "")


def delete(store: CheckpointStore, name: str) -> None:
    """First what makes it a checkpoint: without that nobody reads the rest."""
    for key in [f"{name}/{MANIFEST}", *store.list(f"{name}/")]:
        store.delete(key)


def is_beginning(manifest: Mapping[str, Any]) -> bool:
    """Whether a job can go on from there. Where epochs are irregular it can only with one, and may have been stopped in
    the middle: that state is for export."""
    header = manifest["header"]
    return not header["irregular"] or Cursor.of(header["cursor"]).is_epoch_start


def made(manifest: Mapping[str, Any]) -> GlobalStep:
    """Steps of the script until then."""
    return Cursor.of(manifest["header"]["cursor"]).made(Step(int(manifest["step"])))


def is_end(manifest: Mapping[str, Any]) -> bool:
    """Whether all epochs or steps are done that the script has asked for, and its loops have ended."""
    header = manifest["header"]
    limit = Training(*header["training"]).limit
    return header["over"] == FINISHED or (limit is not None and made(manifest) >= limit)


def planned(manifest: Mapping[str, Any]) -> int | None:
    """How many steps the whole training has. None: nobody can know."""
    return Training(*manifest["header"]["training"]).steps
