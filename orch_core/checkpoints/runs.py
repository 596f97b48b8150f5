"""The runs of a job, as far as their checkpoints show them, and which one goes on when the job is resumed.

Each start of a job is a *run*. All runs of one name write to the same place, and none deletes what another one has
reached without finishing. So after a power cut, and the same command again without ``--resume``, there are two of them.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from orch_core.checkpoints import manifests
from orch_core.contracts.checkpoint import Checkpoint, CheckpointStore
from orch_core.contracts.errors import MalformedMessage


@dataclass(frozen=True, slots=True)
class Run:
    """A run that has a checkpoint that can be read and lacks no part."""

    id: str  # see manifests.run_of
    latest: str  # the newest one; if its weights are spoilt, the newest one whose are not
    names: tuple[str, ...]  # those from which a job can go on, also of the runs that it continues; the best one last
    manifest: Mapping[str, Any]  # of the newest one
    has_finished: bool = False  # all that its script has asked for is done. A run that was stopped may go on
    spoilt: str = ""  # a weight that is not finite in newer ones
    newer: tuple[str, ...] = ()  # these: a job goes on from one only if somebody names it

    @property
    def step(self) -> int:
        """With which it goes on, if it can."""
        return manifests.step_of(self.names[-1] if self.names else self.latest) or int(self.manifest["step"])

    @property
    def size(self) -> int:
        """Of what it has left, in bytes. Its checkpoints are about equally large."""
        own = [name for name in self.names if manifests.run_of(name) == self.id]
        return len(own) * sum(int(part["bytes"]) for part in self.manifest["parts"])

    def contains(self, name: str) -> bool:
        """This run has written the checkpoint, or continues from there."""
        return manifests.run_of(name) == self.id or manifests.is_continued(name, manifests.origins(self.manifest))

    def continues(self, other: "Run") -> bool:
        return other.id in map(manifests.run_of, manifests.origins(self.manifest))

    def trains_like(self, other: "Run") -> bool:
        """The same script, word for word, with the same arguments and seed. Then the weights are the same, too."""
        mine, theirs = ([run.manifest.get(key) for key in ("source", "args", "seed")] for run in (self, other))
        return mine == theirs and None not in mine


@dataclass(frozen=True, slots=True)
class Runs:
    """What is in one place. `all`: the oldest run first. `damaged`: why a checkpoint cannot be used, if one cannot."""

    all: tuple[Run, ...] = ()
    damaged: str = ""

    def __contains__(self, run: Run | None) -> bool:
        return run is not None and any(one.id == run.id for one in self.all)

    @property
    def meant(self) -> Run | None:
        """The one that people mean if they name none."""
        return self._meant[-1] if self.all else None

    @property
    def next(self) -> Run | None:
        """The one that goes on. If none of its checkpoints can be read, those of others that are meant are as good."""
        meant = [run for run in self._meant if run.names] if self.all else []
        if not meant:
            return None
        more = [name for run in meant[:-1] for name in run.names if name not in meant[-1].names]
        return replace(meant[-1], names=(*more, *meant[-1].names))

    def of(self, facts: Mapping[str, Any], *, strictly: bool) -> "Runs":
        """Those of the command whose manifests say the same as `facts`; unless `strictly`, those of its script if there
        are none, or else all."""
        for keys in (("script", "args"), ("script",)):
            same = tuple(run for run in self.all if all(run.manifest.get(key) == facts.get(key) for key in keys))
            if same or strictly:
                return replace(self, all=same)
        return self

    def named(self, which: str) -> Run | None:
        """`which`: a run's id, or a checkpoint of it; then that is the only one to go on from."""
        for run in self.all:
            if which == run.id and run.names:
                return run
            if which in (*run.names, *run.newer) and manifests.run_of(which) == run.id:
                return replace(run, names=(which,))
        return None

    def further_than(self, chosen: Run) -> Run | None:
        """Another run that could go on."""
        others = [run for run in self.unfinished if run.step > chosen.step]
        return max(others, key=lambda run: run.step, default=None)

    @property
    def unfinished(self) -> list[Run]:
        """Those that could go on, and have not."""
        return [run for run in self._ends if run.names and not run.has_finished]

    @property
    def _ends(self) -> list[Run]:
        return [run for run in self.all if not any(other.continues(run) for other in self.all)]

    @property
    def _meant(self) -> list[Run]:
        """The newest run that no other one continues, and earlier ones that have trained the same: they only differ in
        how far they have come. If one of them has finished, what was started after it is a new training. The one that
        has come furthest is the last."""
        *others, newest = self._ends
        meant = [newest]
        for run in reversed(others):
            if run.has_finished:
                break
            if run.trains_like(newest):
                meant.append(run)
        return sorted(meant, key=lambda run: (run.step, run.id))


def read(store: CheckpointStore) -> Runs:
    """Raises what the store raises if it does not answer."""
    contents = _Contents(store)
    runs = [contents.run(run) for run in sorted({manifests.run_of(name) for name in contents.names})]
    return Runs(tuple(run for run in runs if run is not None), contents.damaged)


class _Contents:
    """Reads no more manifests than it has to."""

    def __init__(self, store: CheckpointStore) -> None:
        self._store = store
        self._keys = {*store.list("")}
        self._manifests: dict[str, Mapping[str, Any]] = {}
        self.names = sorted(manifests.whole(self._keys), key=manifests.age_of)
        self.damaged = ""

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

    def _start(self, names: Sequence[str]) -> tuple[str, Sequence[str]]:
        """The newest one from which a job can go on, as :func:`orch_core.protocol.checkpoint.retention.to_go_on_from` has it; and
        newer ones that are spoilt."""
        spoilt: list[str] = []
        for one in self._good(names):
            if one.is_beginning and one.is_finite:
                return one.name, spoilt
            if one.is_beginning:
                spoilt.append(one.name)
        return next(iter(spoilt), ""), spoilt

    def _good(self, names: Sequence[str]) -> Iterator[Checkpoint]:
        """The newest first."""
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
        for part in manifest["parts"]:
            if part["key"] not in self._keys:
                raise MalformedMessage(f"{part['key']} is missing")
        return manifest
