"""Listing of a job's checkpoints, and selection of one by name, by step or by best metric."""

import re
from collections.abc import Callable, Mapping
from math import isfinite
from typing import Any

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_runtime.checkpoints import doubts, manifests, runs
from orch_runtime.protocol.checkpoint.retention import best

BEST = "best"
RUN = re.compile(r"[0-9a-f]{11}(-|$)")
NONE_YET = "there is no complete checkpoint yet; --job NAME shows another job's"

Manifests = Mapping[str, Mapping[str, Any]]


def listed(store: CheckpointStore, complain: Callable[[str], None]) -> list[dict[str, Any]]:
    """Return a row of details for each checkpoint, oldest first, with those of the run to be resumed at the end.

    A checkpoint whose manifest is damaged is skipped and reported to `complain`.
    """
    found: dict[str, Mapping[str, Any]] = {}
    meant, in_doubt = runs.read(store).meant, manifests.in_doubt(store)
    for name in sorted(manifests.found(store), key=lambda name: meant is not None and meant.contains(name)):
        try:
            found[name] = manifests.read(store, name)
        except MalformedMessage as error:
            complain(str(error))
    ours = [name for name in found if meant is not None and meant.contains(name) and name not in in_doubt]
    top = _best({name: found[name] for name in ours})
    return [
        _row(name, manifest) | {"best": name == top, "in_doubt": name in in_doubt} for name, manifest in found.items()
    ]


def choose(store: CheckpointStore, wanted: str | None) -> str:
    """Return the name of the checkpoint that `wanted` selects: a name, a step or `best`.

    None selects the default run's newest checkpoint, preferring one whose weights are finite. Raises ConfigurationError
    if nothing matches.
    """
    names, found = manifests.found(store), runs.read(store)
    if not names:
        raise ConfigurationError(NONE_YET)
    if wanted is None and found.meant is None and names[-1] in found.in_doubt:
        raise ConfigurationError(f"checkpoint {names[-1]} may be damaged: {doubts.WHY}; name it to use it all the same")
    if wanted is None:
        return names[-1] if found.meant is None else found.meant.latest
    chosen = find_one(store, found, wanted)
    if chosen is None and wanted == BEST:
        raise ConfigurationError("no checkpoint is known to be the best one: run the job with --keep-best METRIC")
    if chosen is None:
        raise ConfigurationError(f"there is no checkpoint {wanted!r}; there are: {', '.join(names)}")
    return chosen


def find_one(store: CheckpointStore, found: runs.Runs, wanted: str) -> str | None:
    """Return the name of the checkpoint that `wanted` selects, or None.

    `wanted` is a checkpoint's name, or a step or `best` within the run to be resumed. `found` holds the store's runs.
    """
    names = manifests.found(store)
    if wanted in names:
        return wanted
    names = [name for name in names if name not in found.in_doubt]
    ours = [name for name in names if found.meant is not None and found.meant.contains(name)]
    if wanted == BEST:
        return _best({name: manifests.read(store, name) for name in ours})
    return next((name for name in reversed(ours) if str(manifests.step_of(name)) == wanted), None)


def is_unique(wanted: str | None) -> bool:
    """Return whether `wanted` looks like a checkpoint or run name, unlike a step or `best`, which fit any job."""
    return wanted is not None and RUN.match(wanted) is not None


def _best(found: Manifests) -> str | None:
    """Return the name of the best checkpoint by the metric that the newest one records. `found` is ordered oldest
    first.
    """
    metric = manifests.metric([*found.values()][-1]) if found else None
    one = best((manifests.known(name, manifest) for name, manifest in found.items()), metric)
    return None if one is None else one.name


def _row(name: str, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Summarize a checkpoint for `orch checkpoint ls`. `finite` is None if an older release wrote the checkpoint."""
    sizes = {
        "parts": len(manifest["parts"]),
        "bytes": manifests.own_bytes(manifest),
        "pooled_bytes": manifests.pooled_bytes(manifest),
        "added_bytes": manifests.added_bytes(manifest),
    }
    known = {"step": manifests.known(name, manifest).step}
    known |= {key: manifest[key] for key in ("job", "seed", "written_at")}
    finite = not manifests.spoilt(manifest) if "spoilt" in manifest["parts"][0] else None
    values = {key: value if isfinite(value) else None for key, value in manifests.values(manifest).items()}
    return {"name": name, **known, **sizes, "finite": finite, "metrics": values}
