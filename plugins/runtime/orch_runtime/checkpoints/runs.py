"""The runs of a job as recorded in its checkpoints, and the choice of the run to resume.

Each start of a job is a *run*. All runs with the same job name write to the same location, and no run deletes the
progress of another unfinished run. So after a power cut, repeating the command without ``--resume`` leaves two runs.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import doubts, manifests, tensor_pool
from orch_runtime.checkpoints.concurrent_requests import for_each


@dataclass(frozen=True, slots=True)
class Run:
    """One start of a job that has at least one checkpoint with a readable manifest and all its parts."""

    id: str  # see manifests.run_of
    latest: str  # the run's newest checkpoint, preferring one with finite weights
    names: tuple[str, ...]  # resumable checkpoints, including those of runs that it continues; the best last
    manifest: Mapping[str, Any]  # of the run's newest checkpoint
    has_finished: bool = False  # the script did all its epochs or steps; False for a run that was stopped
    spoilt: str = ""  # a weight that is not finite in `newer`
    newer: tuple[str, ...] = ()  # the newest checkpoints, if their weights are not finite; not preferred for resuming

    @property
    def step(self) -> int:
        """The global step at which the run would resume, or that of `latest` if it cannot be resumed."""
        return manifests.step_of(self.names[-1] if self.names else self.latest) or int(self.manifest["step"])

    @property
    def size(self) -> int:
        """The estimated bytes of the run's own resumable checkpoints, assuming that all are as large as the newest."""
        own = [name for name in self.names if manifests.run_of(name) == self.id]
        return len(own) * manifests.own_bytes(self.manifest) + manifests.pooled_bytes(self.manifest)

    def contains(self, name: str) -> bool:
        """Return whether this run wrote the checkpoint `name`, or was resumed from it or from a successor of it."""
        return manifests.run_of(name) == self.id or manifests.is_continued(name, manifests.origins(self.manifest))

    def continues(self, other: "Run") -> bool:
        """Return whether this run descends from a checkpoint of the run `other`."""
        return other.id in map(manifests.run_of, manifests.origins(self.manifest))

    def trains_like(self, other: "Run") -> bool:
        """Return whether both runs had the same script source, arguments and seed, and so compute the same weights."""
        mine, theirs = ([run.manifest.get(key) for key in ("source", "args", "seed")] for run in (self, other))
        return mine == theirs and None not in mine


@dataclass(frozen=True, slots=True)
class Runs:
    """The runs in one checkpoint location.

    `all` lists the oldest run first. `damaged` is the reason why some checkpoint is unusable, or empty.
    """

    all: tuple[Run, ...] = ()
    damaged: str = ""
    newest_manifest: Mapping[str, Any] = field(default_factory=dict)  # also if its checkpoint is damaged
    #: The manifests of the checkpoints that are in doubt, by name. Those belong to no run, and are used only if named.
    in_doubt: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def __contains__(self, run: Run | None) -> bool:
        return run is not None and any(one.id == run.id for one in self.all)

    @property
    def meant(self) -> Run | None:
        """The default run, which commands use if the user names none."""
        return self._meant[-1] if self.all else None

    @property
    def next(self) -> Run | None:
        """The run to resume, or None. Its `names` begin with the checkpoints of equivalent runs, as fallbacks."""
        meant = [run for run in self._meant if run.names] if self.all else []
        if not meant:
            return None
        more = [name for run in meant[:-1] for name in run.names if name not in meant[-1].names]
        return replace(meant[-1], names=(*more, *meant[-1].names))

    def of(self, facts: Mapping[str, Any], *, strictly: bool) -> "Runs":
        """Return only the runs whose script and arguments match those in `facts`.

        If none matches and `strictly` is false, fall back to the runs of the same script, and then to all runs.
        """
        for keys in (("script", "args"), ("script",)):
            same = tuple(run for run in self.all if all(run.manifest.get(key) == facts.get(key) for key in keys))
            if same or strictly:
                return replace(self, all=same)
        return self

    def named(self, which: str) -> Run | None:
        """Return the run identified by a run id or a checkpoint name, or None.

        If `which` is a checkpoint, it becomes the only one that the returned run resumes from.
        """
        if (manifest := self.in_doubt.get(which)) is not None and manifests.is_beginning(manifest):
            return Run(manifests.run_of(which), which, (which,), manifest)
        for run in self.all:
            if which == run.id and run.names:
                return run
            if which in (*run.names, *run.newer) and manifests.run_of(which) == run.id:
                return replace(run, names=(which,))
        return None

    def further_than(self, chosen: Run) -> Run | None:
        """Return the most advanced unfinished run that has done more steps than `chosen`, or None."""
        others = [run for run in self.unfinished if run.step > chosen.step]
        return max(others, key=lambda run: run.step, default=None)

    @property
    def unfinished(self) -> list[Run]:
        """The resumable runs that have not finished and that no other run continues."""
        return [run for run in self._ends if run.names and not run.has_finished]

    @property
    def _ends(self) -> list[Run]:
        """The runs that no other run continues."""
        return [run for run in self.all if not any(other.continues(run) for other in self.all)]

    @property
    def _meant(self) -> list[Run]:
        """The candidates for the default run, the most advanced last.

        They are the newest run that no other run continues, and earlier runs with the same script, arguments and seed,
        which differ only in their progress. The search stops at a finished run: whatever was started after it trains
        afresh.
        """
        *others, newest = self._ends
        meant = [newest]
        for run in reversed(others):
            if run.has_finished:
                break
            if run.trains_like(newest):
                meant.append(run)
        return sorted(meant, key=lambda run: (run.step, run.id))


def read(store: CheckpointStore) -> Runs:
    """Return the runs that have checkpoints in `store`. Errors of the store propagate."""
    contents = _Contents(store)
    runs = [contents.run(run) for run in sorted({manifests.run_of(name) for name in contents.names})]
    in_doubt = contents.read_in_doubt()
    damaged = contents.damaged or next((f"checkpoint {name} may be damaged: {doubts.WHY}" for name in in_doubt), "")
    return Runs(tuple(run for run in runs if run is not None), damaged, contents.newest_manifest, in_doubt)


class _Contents:
    """A listing of a store's checkpoints that reads manifests lazily and caches them."""

    def __init__(self, store: CheckpointStore) -> None:
        self._store = store
        self._keys = {*store.list("")}
        self._manifests: dict[str, Mapping[str, Any]] = {}
        self._in_doubt = doubts.among(manifests.whole(self._keys), self._keys)
        self.names = sorted({*manifests.whole(self._keys)} - self._in_doubt, key=manifests.age_of)
        self.damaged = ""
        self._newest = ""
        self.newest_manifest: Mapping[str, Any] = {}

    def run(self, run: str) -> Run | None:
        own = [name for name in self.names if manifests.run_of(name) == run]
        newest = next(self._good(own), None)
        if newest is None:
            return None
        manifest = self._manifests[newest.name]
        origins = manifests.origins(manifest)
        names = [name for name in self.names if name in own or manifests.is_continued(name, origins)]
        latest = next((one for one in self._good(own) if one.is_finite), newest)
        start, newer = self._start(names)
        names = names[: names.index(start) + 1] if start else []
        spoilt = manifests.spoilt(self._manifests[newer[0]]) if newer else ""
        return Run(run, latest.name, tuple(names), manifest, manifests.is_end(manifest), spoilt, tuple(newer))

    def read_in_doubt(self) -> dict[str, Mapping[str, Any]]:
        """Return the manifests of the intact checkpoints that are in doubt, by name and newest first."""
        return {one.name: self._manifests[one.name] for one in self._good(sorted(self._in_doubt, key=manifests.age_of))}

    def _start(self, names: Sequence[str]) -> tuple[str, Sequence[str]]:
        """Return the checkpoint to resume from, and the checkpoints with non-finite weights that were passed over.

        The rule is that of :mod:`orch_runtime.protocol.checkpoint.retention`: the newest resumable checkpoint with
        finite weights, or else the newest resumable one.
        """
        spoilt: list[str] = []
        for one in self._good(names):
            if one.is_beginning and one.is_finite:
                return one.name, spoilt
            if one.is_beginning:
                spoilt.append(one.name)
        return next(iter(spoilt), ""), spoilt

    def _good(self, names: Sequence[str]) -> Iterator[Checkpoint]:
        """Yield the checkpoints among `names` that have a readable manifest and all their parts, newest first."""
        for name in reversed(names):
            try:
                if name not in self._manifests:
                    self._manifests[name] = self._read(name)
                yield manifests.known(name, self._manifests[name])
            except (MalformedMessage, LookupError, TypeError, ValueError) as error:
                self.damaged = str(error) if isinstance(error, MalformedMessage) else f"{name} is damaged: {error!r}"

    def _read(self, name: str) -> Mapping[str, Any]:
        manifest = manifests.read(self._store, name)
        manifests.is_end(manifest)
        if manifests.age_of(name) > manifests.age_of(self._newest):
            self._newest, self.newest_manifest = name, manifest
        rows = manifest["parts"]
        pooled = for_each(lambda row: tensor_pool.references(self._store, row), rows)
        for key in (*(row["key"] for row in rows), *(one.key for named in pooled for one in named.values())):
            if key not in self._keys:
                raise MalformedMessage(tensor_pool.why_missing(key))
        return manifest
