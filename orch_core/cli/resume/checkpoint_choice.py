"""What a job's checkpoints are worth, and which one somebody means: by its name, its step, or as the best one."""

import re
from collections.abc import Callable, Mapping
from math import isfinite
from typing import Any

from orch_core.checkpoints import manifests, runs
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.protocol.checkpoint.retention import best

BEST = "best"
RUN = re.compile(r"[0-9a-f]{11}(-|$)")
NONE_YET = "there is no complete checkpoint yet; --job NAME shows another job's"

Manifests = Mapping[str, Mapping[str, Any]]


def listed(store: CheckpointStore, complain: Callable[[str], None]) -> list[dict[str, Any]]:
    """A row for each, the newest one last: those of the run that goes on come after all others."""
    found: dict[str, Mapping[str, Any]] = {}
    meant = runs.read(store).meant
    for name in sorted(manifests.found(store), key=lambda name: meant is not None and meant.contains(name)):
        try:
            found[name] = manifests.read(store, name)
        except MalformedMessage as error:
            complain(str(error))
    top = _best({name: found[name] for name in found if meant is not None and meant.contains(name)})
    return [_row(name, manifest) | {"best": name == top} for name, manifest in found.items()]


def choose(store: CheckpointStore, wanted: str | None) -> str:
    """`wanted`: as below; None: the newest one that training has not spoilt. Raises ConfigurationError."""
    names, found = manifests.found(store), runs.read(store)
    if not names:
        raise ConfigurationError(NONE_YET)
    if wanted is None:
        return names[-1] if found.meant is None else found.meant.latest
    chosen = find_one(store, found, wanted)
    if chosen is None and wanted == BEST:
        raise ConfigurationError("no checkpoint is known to be the best one: run the job with --keep-best METRIC")
    if chosen is None:
        raise ConfigurationError(f"there is no checkpoint {wanted!r}; there are: {', '.join(names)}")
    return chosen


def find_one(store: CheckpointStore, found: runs.Runs, wanted: str) -> str | None:
    """`found`: in this store. `wanted`: a name, or a step or BEST of the run that goes on."""
    names = manifests.found(store)
    if wanted in names:
        return wanted
    ours = [name for name in names if found.meant is not None and found.meant.contains(name)]
    if wanted == BEST:
        return _best({name: manifests.read(store, name) for name in ours})
    return next((name for name in reversed(ours) if str(manifests.step_of(name)) == wanted), None)


def is_unique(wanted: str | None) -> bool:
    """It is the name of a checkpoint or a run, and not a word that fits any job."""
    return wanted is not None and RUN.match(wanted) is not None


def _best(found: Manifests) -> str | None:
    """By what the newest one says. `found`: the newest one last."""
    metric = manifests.metric([*found.values()][-1]) if found else None
    one = best((manifests.known(name, manifest) for name, manifest in found.items()), metric)
    return None if one is None else one.name


def _row(name: str, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """`finite` None: an earlier release has written it."""
    sizes = [part["bytes"] for part in manifest["parts"]]
    known = {"step": manifests.known(name, manifest).step}
    known |= {key: manifest[key] for key in ("job", "seed", "written_at")}
    finite = not manifests.spoilt(manifest) if "spoilt" in manifest["parts"][0] else None
    values = {key: value if isfinite(value) else None for key, value in manifests.values(manifest).items()}
    return {"name": name, **known, "parts": len(sizes), "bytes": sum(sizes), "finite": finite, "metrics": values}
