"""The task in which a worker reads a checkpoint and makes it its training state."""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST, UNHEARD, JobSpec
from orch_runtime.checkpoints import doubts, manifests
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.worker.checkpoint.reader import CheckpointReader
from orch_runtime.worker.checkpoint.storage_format import Stored
from orch_runtime.worker.checkpoint.stored_blocks import check_layouts
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.resume.adapt_state import Fitted, fitted
from orch_runtime.worker.resume.partial_epoch import PartialEpoch
from orch_runtime.worker.resume.reshard_state import sharded_now
from orch_runtime.worker.resume.schedule_position import Position
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.step.curve_recorder import CurveRecorder
from orch_runtime.worker.step.incoming_state import IncomingState, print_remarks
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge

UNKNOWN_HARDWARE = (
    "this checkpoint is from a release that did not record the hardware: bit_exact in the summary holds only if the "
    "kind of CPU and accelerator is still the same"
)
UNCOMPARED_BLOCKS = (
    "the workers' states differed, and the job has returned to checkpoint {checkpoint}, whose tables were not "
    "compared between their holders"
)


@dataclass(eq=False, repr=False)
class CheckpointRestore:
    """The code that resumes from a checkpoint, which another job or another version of the script may have written."""

    _spec: JobSpec
    _bridge: ControlBridge
    _stepper: Stepper
    _state: TrainingState
    _prepared: Prepared
    _checkpoints: CheckpointWriter
    _curves: CurveRecorder

    def restore(self, names: Sequence[str]) -> None:
        """Restore the training state from the last readable checkpoint in the list `names`.

        If none is readable, this returns without a state. The worker may still receive one from another worker. If no
        worker has a state, the leader decides how the job goes on.
        """
        self._bridge.tell(activity="reading a checkpoint")
        sharder = partial(sharded_now, self._prepared) if self._prepared.is_sharded else None
        stored = self._reader.read(names, self._prepared.model, sharder)
        if stored is None:
            self._report_no_checkpoint()
            return
        self._check_settings(stored)
        snapshot, resumed = self._fit_to_this_run(stored)
        # The leader has named a checkpoint, unless the list ends with a placeholder for "whichever is newest".
        is_named = names[-1] not in (NEWEST, UNHEARD)
        self._bridge.tell(read_older=is_named and manifests.age_of(stored.name) < manifests.age_of(names[-1]))
        first_shards = self._first_shards(stored)
        # Reading takes long, and the stepper refuses the checkpoint if the worker no longer needs it.
        if self._offer_to_stepper(stored, snapshot, first_shards):
            self._load(stored, snapshot, first_shards)
            self._schedule_installation(stored, snapshot, resumed)

    @property
    def _reader(self) -> CheckpointReader:
        return self._checkpoints.reader

    def _report_no_checkpoint(self) -> None:
        with self._bridge as stepper:
            nobody_trains = stepper.requests.found_no_checkpoint()
        if nobody_trains:
            self._bridge.tell_now(starts_anew=True, read_error=self._reader.error)

    def _check_settings(self, stored: Stored) -> None:
        """Raise ConfigurationError, or warn, if this job's options would not continue the training in `stored`."""
        if (count := stored.manifest.get("per_worker_batches", 0)) != self._spec.per_worker_batches:
            how = f"with --per-worker-batches --shards {count}" if count else "without --per-worker-batches"
            raise ConfigurationError(f"checkpoint {stored.name} has another global batch: resume it {how}")
        if (threads := stored.manifest.get("threads", self._spec.threads)) != self._spec.threads:
            result_warnings.warn(
                f"checkpoint {stored.name} was written with --threads {threads}, and the job continues with "
                f"{self._spec.threads}, which may change the last bits of the weights"
            )
        check_layouts(self._prepared, stored.name, stored.manifest, stored.model)

    def _fit_to_this_run(self, stored: Stored) -> tuple[Snapshot, Fitted | None]:
        """Return the state with which this run starts, and how it was adapted if other code has written it."""
        snapshot = stored.snapshot
        resumed = None
        if self._reader.is_of_other_code(stored.manifest):
            resumed = fitted(self._prepared, stored)
            snapshot = replace(snapshot, state=resumed.state)
            snapshot.history.iterations = 0  # the count describes the loops of the earlier script
        if self._reader.is_foreign(stored):
            # Requests for resharding and for saves are numbered per job. This job's requests would otherwise look as
            # if they had been served already.
            snapshot = replace(snapshot, cut_order=0, saves=0, origins=stored.origins)
        if self._end_reason(stored):
            # Behave like a worker that joins after the last step, wherever the script has left its loops.
            cursor = snapshot.history.cursor
            snapshot.history.cursor = cursor.at_epoch_start(cursor.epoch)
        return snapshot, resumed

    def _end_reason(self, stored: Stored) -> str:
        """Return why training ended with `stored`, or "" if this run is to train beyond it."""
        return stored.snapshot.end_reason if self._reader.is_repeated_end(stored) else ""

    def _offer_to_stepper(self, stored: Stored, snapshot: Snapshot, first_shards: int) -> bool:
        """Tell the stepper that this worker holds the checkpoint's state, and return whether it has accepted that."""
        # The sync strategy's state per shard is useless with another number of shards.
        keeps_shards = first_shards == snapshot.resharding.shards
        owned = self._state.owners.all
        end_reason = self._end_reason(stored)
        return self._bridge.adopt(
            "adopting a checkpoint",
            replace(snapshot.history.cursor, shards=first_shards),
            lambda stepper: stepper.restored(
                snapshot.step,
                stateful=snapshot.stateful and keeps_shards,
                resharding=replace(snapshot.resharding, shards=first_shards),
                shard_state=tuple(sorted(stored.shards)) if keeps_shards else (),
                owned=owned,
                end_reason=end_reason,
            ),
        )

    def _load(self, stored: Stored, snapshot: Snapshot, first_shards: int) -> None:
        """Load everything that orch itself holds. The script's objects get their state later."""
        state = self._state
        state.adopt(snapshot, stored)
        self._note_damage(stored)
        if not snapshot.stamp.hardware and state.hardware and state.prints_for_all:
            print_remarks([UNKNOWN_HARDWARE])
        for shard_state in stored.shards.values():
            state.reducer.import_shard(shard_state)
        state.report_restarted(state.reducer.leave_out_frozen(snapshot.state.header["requires_grad"]))
        if first_shards != state.reducer.shards:
            state.reshard_open_step()
        state.resumed_at = state.global_step
        self._curves.resume(state.global_step, stored.name)

    def _schedule_installation(self, stored: Stored, snapshot: Snapshot, resumed: Fitted | None) -> None:
        """Arrange for the checkpoint's tensors to be loaded into the script's objects when the next batch begins."""
        history = snapshot.history
        tensors = [*snapshot.state.tensors]
        arrival = IncomingState(
            Blob(snapshot.state.header, tensors), is_from_an_end=bool(snapshot.end_reason), resumed=resumed
        )
        self._state.arrival = arrival
        if resumed is not None:
            assert history.training is not None
            arrival.edited_options = resumed.edited_options
            arrival.schedules = [(state, groups) for state, groups in resumed.optimizers if state.resumed]
            arrival.saved_at = Position(history.training, history.cursor, self._state.global_step)
        if (borrowed := stored.borrowed) is not None:
            # Some of `tensors` are the script's own, which it may still change. Those are then read after all.
            arrival.check = lambda: borrowed.repair(tensors, self._prepared.model)
        if not history.cursor.is_epoch_start:
            assert history.training is not None
            same_seed = stored.manifest["seed"] == self._spec.seed
            arrival.left = PartialEpoch(history.cursor, history.training, same_seed, snapshot.decision)

    def _first_shards(self, stored: Stored) -> int:
        """Return the number of shards for the first step after restoring the checkpoint `stored`.

        Normally this is the number in the checkpoint. But a job that resumes another job's checkpoint may set its own
        number in its options.
        """
        spec = self._spec
        snapshot = stored.snapshot
        requested = self._stepper.requests.resharding
        has_own_count = requested.number and (spec.fixed_shards or spec.recut_after_s is not None)
        if not (has_own_count and self._reader.is_foreign(stored)):
            return snapshot.resharding.shards
        return next((count for at, count in reversed(spec.cuts) if at <= snapshot.global_step), spec.shards)

    def _note_damage(self, stored: Stored) -> None:
        """Record any damage that is known when the job continues from the checkpoint `stored`.

        The job may have rolled back because the members' states differed. The checkpoints that this may affect are
        marked as possibly damaged. If damage may remain in the restored state, the job is marked as not bit-exact.
        """
        state = self._state
        restored = stored.name
        has_uncompared_blocks = stored.blocks is not None and not self._reader.is_compared(stored)
        state.comparison_log.note(agreed_at=state.global_step)
        if restored in self._reader.in_doubt:  # the user has chosen this checkpoint explicitly
            state.exactness.why = f"checkpoint {restored} may be damaged: {doubts.WHY}"
        for rollback in self._bridge.news.rollbacks:
            # The workers that found the damage may have used other stores, or found it after training.
            if rollback.damage is not None:
                self._checkpoints.put_in_doubt(rollback.step, rollback.view)
                state.exactness.why = state.exactness.why or rollback.damage.inexact
                if has_uncompared_blocks and state.global_step <= rollback.step:
                    state.exactness.why = state.exactness.why or UNCOMPARED_BLOCKS.format(checkpoint=restored)
