"""Selection of the tensors, metadata and file names that each process writes for a checkpoint."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Unpack

from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_runtime.protocol.checkpoint.manifest_types import (
    DecisionEntries,
    ExitEntries,
    RunMetadata,
    SaveMetadata,
    ScriptEntries,
)
from orch_runtime.protocol.checkpoint.part_writers import News, SaveAgreement, Writers, alone
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.cost_metrics import CostMetrics
from orch_runtime.worker.checkpoint.local_layout import LocalLayout
from orch_runtime.worker.checkpoint.logged_metrics import LoggedMetrics
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.storage_format import part_of
from orch_runtime.worker.checkpoint.write_queue import QueuedPart
from orch_runtime.worker.state.snapshot import Snapshot


@dataclass(eq=False, repr=False)
class PartBuilder:
    """A builder that selects the tensors and metadata that this process writes for a checkpoint.

    Such a selection is called a *part*. The builder keeps the metadata of the latest part for later queries.
    """

    policy: RetentionPolicy
    agreement: SaveAgreement
    measures: LoggedMetrics
    news: Callable[[], News]
    decisions: Callable[[], DecisionEntries] = DecisionEntries  # returns further entries for a manifest
    _layout: LocalLayout | None = None  # None with one process
    _names: Sequence[str] = ()
    _script: ScriptEntries = field(default_factory=ScriptEntries)
    _is_mean: bool = False
    _newest: tuple[int, Part] | None = None  # the global step of the newest part, and the part without tensors
    _untagged: tuple[ViewNumber, int] | None = None  # the view and step of the newest untagged save

    def start(self, names: Sequence[str], script: ScriptEntries, layout: LocalLayout | None) -> None:
        """Record what all checkpoints need: the names of the models' tensors, and metadata about the script.

        `layout` says how the tensors are split among this worker's processes. It is None for a single process.
        """
        self._names = names
        self._script = script
        self._layout = layout

    def enter_view(self, *, is_mean: bool) -> None:
        """Record whether the members of a new view combine their gradients as a plain mean.

        Other methods, such as compression, may keep state for each shard, which checkpoints must then include.
        """
        self._is_mean = is_mean

    @property
    def newest(self) -> Part | None:
        """This worker's share of the most recent checkpoint, without the tensors."""
        return None if self._newest is None else self._newest[1]

    def newest_at(self, steps: int) -> Part | None:
        """Return this worker's share of the most recent checkpoint, if that was taken after `steps` global steps."""
        return self._newest[1] if self._newest is not None and self._newest[0] == steps else None

    def own_part(self, writers: Writers, snapshot: Snapshot, **more: Unpack[ExitEntries]) -> tuple[Part, int]:
        """Return the share of `snapshot` that this member writes, and the size of the whole state in bytes.

        No tensor is copied.
        """
        metadata: SaveMetadata = {
            **self.policy.run_metadata,
            **self._script,
            **self.decisions(),
            **self.measures.take(),
            **more,  # type: ignore[typeddict-item]  # mypy wants the optional keys, too
        }
        if too_few := self.news().too_few:
            metadata["too_few_shards"] = too_few
        if self._is_mean and not (snapshot.owned or snapshot.shards):  # no member has state that the others lack
            writers = writers.limited()
        part, size = part_of(snapshot, writers, self.agreement.followed, metadata, self._names, self._layout)
        self._newest = snapshot.global_step, replace(part, tensors={})
        return part, size

    def any_part(self, writers: Writers, snapshot: Snapshot, save_request: int, metadata: RunMetadata) -> Part:
        """Return the share of the training state `snapshot` that a given member writes to a checkpoint.

        `writers.index` identifies that member, which need not be this worker. The call copies no tensors and does not
        change this builder.
        """
        return part_of(snapshot, writers, save_request, metadata, self._names, self._layout)[0]

    def whole(self, snapshot: Snapshot, view: ViewNumber) -> Part:
        """Return the checkpoint data that one worker would write if it saved all of `snapshot` by itself."""
        return self.any_part(alone(WorkerId(""), view), snapshot, 0, self.policy.run_metadata)

    def reserve_untagged_names(self, view: ViewNumber, snapshot: Snapshot, *, last: bool = False) -> bool:
        """Try to reserve the default file names of a checkpoint for this save, and return whether that succeeded.

        A step may be saved twice. Only one save can use the default names, and the other must add its sequence number
        to them. At the last planned step, only the job's final checkpoint (`last=True`) gets the default names. All
        members of `view` get the same result.
        """
        training = snapshot.history.training
        is_provisional = not last and training is not None and snapshot.global_step == training.steps
        if is_provisional or self._untagged == (view, snapshot.global_step):
            return False
        self._untagged = view, snapshot.global_step
        return True

    def queued(self, part: Part, state_size: int, copied_s: float = 0.0) -> QueuedPart:
        """Wrap `part`, this worker's share of a checkpoint, in an entry for the background writer's queue.

        `copied_s` is the number of seconds that copying its tensors took.
        """
        return QueuedPart(part, state_size, CostMetrics(self.policy.run_metadata, part, copied_s))
