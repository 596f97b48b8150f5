"""Choosing and loading the checkpoint to resume from when no worker has the training state."""

import json
import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain

from torch import Tensor

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import GlobalStep, ViewNumber
from orch_core.contracts.job import NEWEST
from orch_runtime.checkpoints import doubts, manifests, runs, starts
from orch_runtime.checkpoints.known_damage import KnownDamage
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.protocol.checkpoint import ancestry
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.part_writers import News
from orch_runtime.protocol.checkpoint.records import Start, Trust
from orch_runtime.protocol.leader.main_worker import REPEATS_END
from orch_runtime.worker.checkpoint import cost_metrics
from orch_runtime.worker.checkpoint.other_places import OtherPlaces
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.storage_format import OtherModel, Stored, described, load
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.stored_blocks import StoreOutage, damage_decision

STORE_WAIT_S = 300.0  # how long to wait for the store: after a power cut it may come back later than the workers
AGAIN_S = 5.0  # between two attempts to list the store

#: A `storage_format.Sharder` whose third argument is whether other code may have written the checkpoint.
ScriptSharder = Callable[[Manifest, Mapping[str, Sequence[int]], bool], Mapping[str, Tensor]]

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class CheckpointReader:
    """The part of a worker that finds and loads checkpoints. Used by the script's thread."""

    connection: StoreConnection
    policy: RetentionPolicy
    news: Callable[[], News]
    ranks: LocalRanks
    elsewhere: OtherPlaces
    error: str = ""  # why :meth:`read` found nothing although a checkpoint may exist
    _not_chosen: str = ""  # why `NEWEST` does not stand for the newest checkpoint
    in_doubt: set[str] = field(default_factory=set)  # as of the last listing
    _marked_compared: set[str] = field(default_factory=set)  # likewise
    _damage: KnownDamage | None = None  # likewise
    decided: Callable[[], Mapping[str, str]] = dict  # returns the run's decisions, which name damaged blocks
    verifies_blocks: bool = False  # for a process without a replacement that could choose another checkpoint

    def read(
        self, names: Sequence[str], model: Mapping[str, Tensor], sharder: ScriptSharder | None = None
    ) -> Stored | None:
        """Load the newest usable checkpoint among `names` and this run's own checkpoints, or return None.

        The special name `NEWEST` stands for the checkpoints of the run that ``--resume`` would choose.

        All processes of a worker must call this, and all get the same checkpoint. If `model` is split among those
        processes, pass a `sharder`, which selects the slices that this process reads.

        Raises:
            ConfigurationError: A checkpoint of this run does not fit `model`, or a checkpoint chosen by `NEWEST` was
                written with a seed other than this job's.
        """
        self.error = ""
        self._not_chosen = ""
        store, present = self._list(names)
        if self._may_still_arrive(names, present):
            time.sleep(AGAIN_S)
            store, present = self._list(names)
        candidates = [] if store is None else [*self._candidates(store, present, names)]
        per_rank = self.ranks.gather("listing checkpoints", (store is not None, candidates, self.error))
        self.error = next((error for *_, error in per_rank if error), "")
        if store is None or not all(is_open for is_open, *_ in per_rank):
            return None
        passed_over = self._not_chosen
        for name in chain(per_rank[0][1], self._forgotten(store, per_rank[0][1])):
            stored = self._load(store, name, model, sharder)
            if stored is None or not (manifests.is_beginning(stored.manifest) or self.is_repeated_end(stored)):
                why = self.error if stored is None else ancestry.WHY_NO_BEGINNING
                passed_over = passed_over or ancestry.PASSED_OVER.format(name=name, why=why)
                continue
            if not self.is_of_other_code(stored.manifest):
                _check_model(stored, model)
            if NEWEST in names and stored.manifest["seed"] != self.policy.run_metadata["seed"]:
                seed = stored.manifest["seed"]
                how = f"give --seed {seed}, or ORCH_SEED={seed} to plain Python"
                raise ConfigurationError(f"checkpoint {name} was written with seed {seed}: {how}")
            if stored.manifest.get("trust") == Trust.IN_DOUBT:  # a copy that was moved without its mark
                self.in_doubt.add(name)
            self._explain(passed_over)
            return stored
        if not self.error:  # the caller reports an error
            self._explain(passed_over)
        return None

    def _forgotten(self, store: CheckpointStore, tried: Sequence[str]) -> Iterator[str]:
        """Yield the checkpoints of earlier runs that have led up to this run, and are not among those `tried`.

        The leader remembers only a few names, so it forgets the inherited ones as this run writes checkpoints. All
        processes of a worker must iterate together.
        """
        own = [name for name in tried if manifests.run_of(name) == self.policy.run_id]
        if not own:
            return
        names: Sequence[str] = ()
        with suppress(Exception):  # a store plugin may raise anything; the error of the last checkpoint is reported
            stored = runs.read(store)
            start = next((entry.start for name in own if (entry := stored.entries[name]).start is not None), None)
            names = () if start is None else stored.run(start).names
        older = [name for name in reversed(names) if name not in tried and manifests.run_of(name) != self.policy.run_id]
        yield from self.ranks.gather("listing older checkpoints", older)[0]

    def _explain(self, passed_over: str) -> None:
        """Print the message `passed_over`, which says why this worker has skipped a checkpoint when resuming.

        It is not reported as a warning of the job, because another worker may still be able to load that checkpoint.
        """
        if passed_over and not self.ranks.rank:
            print(f"orch: {passed_over}", file=sys.stderr, flush=True)

    def _load(
        self, store: CheckpointStore, name: str, model: Mapping[str, Tensor], sharder: ScriptSharder | None
    ) -> Stored | None:
        """Load the checkpoint `name`, or return None if any process of this worker cannot read its share of it."""

        def sharded(manifest: Manifest, shapes: Mapping[str, Sequence[int]]) -> Mapping[str, Tensor]:
            assert sharder is not None
            return sharder(manifest, shapes, self.is_of_other_code(manifest))

        stored = None
        why = ""
        try:
            if damage := self._known_damage(store, name):
                raise MalformedMessage(damage)
            stored = load(store, name, None if sharder is None else sharded, model)
            if stored.blocks is not None and (self.verifies_blocks or stored.blocks.are_small):
                stored.blocks.verify()
        except StoreOutage:
            raise
        except OtherModel as error:
            raise ConfigurationError(f"your script cannot resume from checkpoint {name}: {error}") from error
        except Exception as error:  # noqa: BLE001 - a store error or a damaged file: an older one may be good
            why = str(error) or type(error).__name__
        if why := next(filter(None, self.ranks.gather(f"reading checkpoint {name}", why)), ""):
            self.error = why
            logger.warning("event=checkpoint-unreadable name=%s why=%r", name, why)
            cost_metrics.failed(cost_metrics.UNREADABLE)
            return None
        return stored

    def _known_damage(self, store: CheckpointStore, name: str) -> str:
        """Return why the checkpoint `name` cannot be loaded, if the leader or the last listing shows that, or ""."""
        assert self._damage is not None
        if reported := str(json.loads(self.decided().get(damage_decision(name), '""'))):
            return reported
        try:
            return self._damage.why_unusable(manifests.read(store, name))
        except MalformedMessage as error:
            return str(error)
        except Exception:  # noqa: BLE001 - a store error is no damage, and loading the checkpoint reports it
            return ""

    def first_step(self, names: Sequence[str]) -> GlobalStep:
        """Return the global step of the first checkpoint that :meth:`read` would try, or 0 if there is none."""
        store, present = self._list(names)
        if store is None:
            return GlobalStep(0)
        candidates = self._candidates(store, present, names)
        name = next((candidate for candidate in candidates if not self._known_damage(store, candidate)), None)
        return GlobalStep(0 if name is None else manifests.step_of(name) or 0)

    def origin(self, names: Sequence[str]) -> tuple[Manifest, bool] | None:
        """Return the manifest of the checkpoint to resume from, and whether the user asked to go back to it.

        Checkpoints are tried in the same order as in :meth:`read`. Returns None if none has a readable manifest.
        """
        store, present = self._list(names) if names else (None, ())
        if store is None:
            return None
        for name in self._candidates(store, present, names):
            with suppress(KeyError, MalformedMessage):  # `read` reports the damage
                start = starts.read(store, starts.key_of(Start(self.policy.run_id)))
                return manifests.read(store, name), start is not None and start.goes_back
        return None

    def is_repeated_end(self, stored: Stored) -> bool:
        """Return whether the job went back to its final checkpoint `stored` only to rerun the code after training."""
        is_named = any(
            (rollback.reason, rollback.checkpoint) == (REPEATS_END, stored.name)
            for rollback in self.news().rollbacks[-1:]
        )
        return is_named and bool(stored.snapshot.end_reason)

    def is_compared(self, stored: Stored) -> bool:
        """Return whether the members that wrote the checkpoint `stored` have found their states equal."""
        return runs.trust_of(stored.manifest, is_marked=stored.name in self._marked_compared) is Trust.COMPARED

    def is_foreign(self, stored: Stored) -> bool:
        """Return whether another run wrote the checkpoint, possibly with another script."""
        return bool(stored.manifest["started_at"] != self.policy.started_at)

    def is_of_other_code(self, manifest: Manifest) -> bool:
        """Return whether the checkpoint with this `manifest` may come from a different version of the script.

        That is possible if another run wrote it, or if `orch update` has since replaced this run's code or arguments.
        """
        run_metadata = self.policy.run_metadata
        is_updated = "code" in run_metadata and (
            manifest.get("code") != run_metadata["code"]
            or manifest.get("args") != run_metadata["args"]
            or manifest.get("code_since") != run_metadata["code_since"]
        )
        return is_updated or manifest["started_at"] != self.policy.started_at

    def newer_than(self, steps: int, ended_in: ViewNumber) -> str:
        """Return the name of a checkpoint that this run has saved after more than `steps` steps.

        Checkpoints from views before the view number `ended_in` are ignored. Returns "" if no checkpoint is found, or
        if the store cannot be read.
        """
        if (store := self.connection.store) is None:
            return ""
        try:
            return manifests.at_least_as_new(store, manifests.name_of(self.policy.started_at, steps + 1, ended_in))
        except Exception as error:  # noqa: BLE001 - a store error: then no newer state is known
            logger.warning("event=checkpoints-unreadable why=%r", str(error) or type(error).__name__)
            return ""

    def _candidates(self, store: CheckpointStore, present: Sequence[str], names: Sequence[str]) -> Iterable[str]:
        """Return the names of the checkpoints to try loading, in order of preference.

        When a user resumes a job, checkpoints whose weights contain NaN or infinity are avoided. When a job recovers
        from the death of all its workers, they are used like any other, because failures must not change the result.
        """
        if NEWEST not in names:
            run = self.policy.run_id
            rollbacks = self.news().rollbacks
            return reversed(ancestry.after_failure(run, names, present, self.in_doubt, rollbacks))
        try:
            stored_runs = runs.read(store)
        except Exception as error:  # noqa: BLE001 - a store plugin may raise anything
            self.error = str(error) or type(error).__name__
            return ()
        if self.policy.of_command is not None:
            stored_runs = stored_runs.of(
                starts.start_of("", self.policy.run_metadata, ()).recipe, strictly=self.policy.of_command
            )
        self.error = stored_runs.damaged
        self._not_chosen = stored_runs.passed_over(stored_runs.next or stored_runs.meant)
        return () if stored_runs.next is None else reversed(stored_runs.next.names)

    def _may_still_arrive(self, names: Sequence[str], present: Sequence[str]) -> bool:
        """Return whether the newest checkpoint in `names` is missing, but may appear in a moment.

        A host that has just been preempted may still be sending it to the host that submitted the job.
        """
        is_missing = bool(names) and names[-1] not in (*present, NEWEST)
        return is_missing and self.elsewhere.submit_host is not None and not self.news().living

    def _list(self, names: Sequence[str]) -> tuple[CheckpointStore | None, Sequence[str]]:
        """Return the store and the names of its complete checkpoints, or None and no names if that fails.

        An unreachable store may still have checkpoints, so this retries for `STORE_WAIT_S`. It stops at once if other
        members are training or the configuration is wrong.
        """
        until = time.monotonic() + STORE_WAIT_S
        while True:
            try:
                store = self.elsewhere.around(self.connection.for_reading(), names[-1] if names else "")
                keys = [*store.list("")]
                present = sorted(manifests.whole(keys), key=manifests.age_of)
                self.in_doubt = doubts.among(present, keys)
                self._marked_compared = {key.partition("/")[0] for key in keys if key.endswith(manifests.COMPARED)}
                self._damage = KnownDamage(store, {*keys})
                return store, present
            except Exception as error:  # noqa: BLE001 - a store plugin may raise anything
                self.error = str(error) or type(error).__name__
                logger.warning("event=checkpoints-unreadable why=%r", self.error)
                if isinstance(error, ConfigurationError) or self.news().living or time.monotonic() > until:
                    return None, ()
            time.sleep(AGAIN_S)


def _check_model(stored: Stored, model: Mapping[str, Tensor]) -> None:
    """Raise ConfigurationError unless the checkpoint's tensors have the same names, dtypes and shapes as `model`.

    A buffer only has to exist, because training may have replaced it.
    """
    buffers = model.keys() & [*stored.model][len(stored.snapshot.state.header["requires_grad"]) :]
    for name in [*model, *stored.model]:
        in_script, in_checkpoint = (described(tensors.get(name)) for tensors in (model, stored.model))
        if in_script != in_checkpoint and name not in buffers:
            raise ConfigurationError(
                f"checkpoint {stored.name} is of another model: {name} is {in_checkpoint} in the checkpoint and "
                f"{in_script} in your script; run the script that has written it, or begin anew without --resume"
            )
