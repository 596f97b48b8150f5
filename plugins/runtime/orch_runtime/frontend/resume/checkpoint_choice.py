"""Listing of a job's checkpoints, and selection of one by name, by step or by best metric."""

import re
from collections.abc import Callable
from dataclasses import replace
from math import isfinite
from typing import Any

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_runtime.checkpoints import manifests, runs, tensors
from orch_runtime.checkpoints.known_damage import KnownDamage
from orch_runtime.protocol.checkpoint.ancestry import PASSED_OVER, Runs
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.records import Entry, Trust

BEST = "best"
RUN = re.compile(r"[0-9a-f]{11}(-|$)")
NONE_YET = "there is no complete checkpoint yet; --job NAME shows another job's"
VERIFIED_BYTES = 256 << 20  # a listing reads the checkpoint that a job would resume from, unless it is larger
CHOICES = 3  # how often a command may choose a checkpoint that a running job then deletes


def listed(store: CheckpointStore, complain: Callable[[str], None]) -> list[dict[str, Any]]:
    """Return a row of details for each checkpoint in `store`, for `orch checkpoint ls`.

    The checkpoints of the run that `--resume` would continue are listed after all others. Both groups are sorted from
    oldest to newest. `complain` is called with a message for each damaged checkpoint. A checkpoint whose metadata
    cannot be read gets no row.
    """
    stored = _with_verified_choice(store, runs.read(store))
    if any(entry.damage and _is_deleted(store, entry) for entry in stored.entries.values()):
        stored = runs.read(store)
    meant = stored.meant
    if stored.next is not None and (why := frozen_loss(store, stored.entries[stored.next.names[-1]])):
        complain(why)
    rows = []
    reasons = stored.reasons(meant or stored.head)
    best = None if meant is None else meant.best
    for entry in sorted(stored.entries.values(), key=lambda entry: meant is not None and meant.contains(entry.name)):
        if entry.damage:
            complain(entry.damage if entry.name in entry.damage else f"{entry.name}: {entry.damage}")
        if entry.manifest:
            marks = {"best": entry.name == best, "in_doubt": entry.trust is Trust.IN_DOUBT, "damage": entry.damage}
            rows.append(_row(entry.name, entry.manifest) | marks | {"trust": entry.trust, "kept": reasons[entry.name]})
    return rows


def _with_verified_choice(store: CheckpointStore, stored: Runs) -> Runs:
    """Return `stored` with the damage that a resume would find, as far as its checkpoints are small enough to read."""
    while stored.next is not None:
        entry = stored.entries[stored.next.names[-1]]
        is_small = manifests.total_bytes(entry.manifest) <= VERIFIED_BYTES
        if not (is_small and (why := tensors.why_unloadable(store, entry.manifest))):
            break
        stored = _with_damage(stored, entry, why)
    return stored


def _is_deleted(store: CheckpointStore, entry: Entry) -> bool:
    """Return whether a listed checkpoint has been deleted since. Its missing files are then no sign of damage."""
    return not manifests.whole(store.list(f"{entry.name}/"))


def _with_damage(stored: Runs, entry: Entry, why: str) -> Runs:
    return Runs({**stored.entries, entry.name: replace(entry, damage=why)}.values(), stored.starts)


def frozen_loss(store: CheckpointStore, entry: Entry) -> str:
    """Return a message if the checkpoint `entry` has lost frozen weights, which only the script may still have."""
    why = KnownDamage(store, {*store.list("")}).lost_frozen(entry.manifest)
    return why and f"only a script that loads the same frozen weights can resume from {entry.name}, because {why}"


def read_chosen[Result](
    store: CheckpointStore, wanted: str | None, read: Callable[[Entry], Result], complain: Callable[[str], None]
) -> tuple[Entry, Result]:
    """Call `read` with the checkpoint that :func:`choose` selects, and return the checkpoint and the result.

    `read` must raise MalformedMessage if the checkpoint is damaged. If `wanted` is None, the next older checkpoint is
    tried then, as at a resume. `complain` is called with a message about each checkpoint that is skipped.

    If a running job deletes the checkpoint meanwhile, it has written a newer one, so the choice is made again.
    """
    stored = runs.read(store)
    entry = _choose(stored, wanted, complain)
    choices = 1
    while True:
        try:
            return entry, read(entry)
        except MalformedMessage as error:
            if _is_deleted(store, entry):
                if wanted is not None or choices == CHOICES:
                    advice = "repeat the command, or stop the job first"
                    raise ConfigurationError(f"{entry.name} was deleted while it was read: {advice}") from error
                choices += 1
                stored = runs.read(store)
                entry = _choose(stored, wanted, complain)
                continue
            stored = _with_damage(stored, entry, str(error))
            if wanted is not None or stored.meant is None:
                raise
            complain(PASSED_OVER.format(name=entry.name, why=error))
            entry = stored.entries[stored.meant.latest]


def choose(store: CheckpointStore, wanted: str | None, complain: Callable[[str], None] = lambda _: None) -> Entry:
    """Return the checkpoint in `store` that `wanted` selects. Raises ConfigurationError if nothing matches.

    `wanted` is a checkpoint's name, a step number, or "best" for the checkpoint with the best metric.

    If `wanted` is None, the newest checkpoint is chosen from the job's current run and the runs from which it was
    resumed. Checkpoints with NaN or infinite weights are avoided if possible. `complain` is called with a message for
    each newer checkpoint that is known to be damaged.
    """
    return _choose(runs.read(store), wanted, complain)


def _choose(stored: Runs, wanted: str | None, complain: Callable[[str], None]) -> Entry:
    if not stored.entries:
        raise ConfigurationError(NONE_YET)
    if wanted is None and stored.meant is not None:
        latest = stored.meant.latest
        for name, entry in reversed(stored.entries.items()):
            if entry.damage and stored.meant.contains(name) and manifests.age_of(name) > manifests.age_of(latest):
                complain(PASSED_OVER.format(name=name, why=entry.damage))
        return stored.entries[latest]
    if wanted is None:
        *_, newest = stored.entries.values()
        if newest.damage:
            return newest  # reading it reports the damage
        raise ConfigurationError(f"{stored.damaged}; name a checkpoint to use it all the same")
    chosen = stored.find(wanted)
    if chosen is None and wanted == BEST:
        raise ConfigurationError("no checkpoint is known to be the best one: run the job with --keep-best METRIC")
    if chosen is None:
        raise ConfigurationError(f"there is no checkpoint {wanted!r}; there are: {', '.join(stored.entries)}")
    return stored.entries[chosen]


def is_unique(wanted: str | None) -> bool:
    """Return whether `wanted` looks like the name of a checkpoint or a run.

    Such a name also identifies its job, whereas a step number or `best` could refer to any job.
    """
    return wanted is not None and RUN.match(wanted) is not None


def _row(name: str, manifest: Manifest) -> dict[str, Any]:
    """Return a dict of details about a checkpoint, for `orch checkpoint ls`.

    The entry "finite" says whether all weights are finite. It is None for checkpoints from older releases of orch,
    which did not record this.
    """
    sizes = {
        "parts": len(manifest["parts"]),
        "bytes": manifests.own_bytes(manifest),
        "pooled_bytes": manifests.pooled_bytes(manifest),
        "added_bytes": manifests.added_bytes(manifest),
    }
    known: dict[str, object] = {"step": manifests.known(name, manifest).step}
    known |= {key: manifest[key] for key in ("job", "seed", "written_at")}
    finite = not manifests.spoilt(manifest) if "spoilt" in manifest["parts"][0] else None
    values = {key: value if isfinite(value) else None for key, value in manifests.values(manifest).items()}
    return {"name": name, **known, **sizes, "finite": finite, "metrics": values}
