"""The single-process job with which `orch replay` recomputes the past steps of an earlier job.

It has the settings of the original job, and computes all shards itself. It writes neither checkpoints nor training
curves. Instead, an observer receives the logged values of each step, and is offered the training state wherever the
original job may have saved a checkpoint.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn, Protocol

from torch import Tensor

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import GlobalStep, Shard, ViewNumber
from orch_core.contracts.job import JobSpec
from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.checkpoint.part_writers import alone
from orch_runtime.worker.checkpoint import storage_format
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.loops.batch_loop import Batch, BatchLoop
from orch_runtime.worker.loops.loop_site import LoopSite
from orch_runtime.worker.loops.passes import Passes
from orch_runtime.worker.main import activate_integrations
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.replay.rehearsed_passes import OpenBatch, PassObserver, RehearsedMergedPasses, RehearsedPasses
from orch_runtime.worker.replay.state_tensors import block_tensors, named_tensors
from orch_runtime.worker.script_api.run import attach
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.state.capture import Start, capture
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.user_code import script_loader
from orch_runtime.worker.view.standalone import standalone_bridge

Save = Callable[[CheckpointStore], str]  # writes the present state as a checkpoint, and returns its name


class ReplayObserver(Protocol):
    """The callbacks through which the command `orch replay` observes the past steps that it recomputes.

    To stop the recomputation, a callback exits the process.
    """

    def select_device(self) -> None:
        """Make only one accelerator visible to the process that recomputes the job's steps.

        This is called after the script has imported the library that supports its accelerator.
        """

    def step_begins(self, batch: OpenBatch) -> PassObserver | None:
        """Decide whether to run extra diagnostic passes over `batch` before its training step is recomputed.

        Return an object that runs and inspects those passes, or None to run only the step itself.
        """

    def step_ended(self, step: int, values: Mapping[str, float]) -> None:
        """Receive the values of `step` that a normal job would record in its training curves."""

    def may_save(self, step: int, save: Save | None) -> None:
        """Give the observer a chance to write a checkpoint, after `step` steps have been completed.

        This is called wherever a normal job could write one. `save` is the function that writes it. `save` is None if
        training could not be resumed from this point.
        """


class ReplaySession(Session):
    """The runtime of a single process that recomputes the steps of an earlier job, for `orch replay`.

    `spec` and `started_at` are the settings and the start time of that job. `start` identifies the checkpoint to begin
    with, as a pair of a checkpoint store's URL and a checkpoint's name. If it is None, training begins from scratch
    with the job's seed.
    """

    def __init__(
        self, spec: JobSpec, started_at: float, start: tuple[str, str] | None, observer: ReplayObserver
    ) -> None:
        setting = WorkerSettings(_for_one_process(spec, start), started_at=started_at)
        super().__init__(setting, standalone_bridge(setting))
        self._start = start
        self._observer = observer
        writer: Any = self._checkpoints
        curves: Any = self.steps.curves
        loops: Any = self.loops
        writer.open = lambda _: 0
        final = writer.final
        writer.begin = final.stop = final.end = lambda _, snapshot, *__, **___: self._offer_state(snapshot)
        curves.step = lambda step, values, **_: observer.step_ended(step, values)
        loops.batch_loop.passes_of = self._passes_of
        loops._is_alone = False  # a rehearsal repeats the loop's body even if there is one shard

    def follow_earlier_release(self) -> None:
        """Train as the releases before 0.2.0 did, which ignored the script's seeds and averaged any loss's shards."""
        self.seed.ignore_script()
        self.loops.context.whole_batch.is_per_shard = True

    def begin(self, *, seeds: bool = True, seed: int | None = None) -> None:
        if hasattr(self._observer, "select_device"):  # the plugin of release 0.1.1 lacks it
            self._observer.select_device()
        super().begin(seeds=seeds, seed=seed)

    def run_script(self) -> None:
        """Run the original job's script in this process to recompute its steps, until it ends or raises an error."""
        spec = self.setting.spec
        attach(self)
        if spec.integrations:
            activate_integrations(self)
        try:
            script_loader.program([*(["-m"] if spec.module else []), spec.script, *spec.args])()
        except SystemExit as error:
            if error.code not in (None, 0):
                raise
        self.settle()

    @property
    def steps_applied(self) -> GlobalStep:
        return self.steps.global_step

    @property
    def cursor(self) -> Cursor:
        """The position in the data of the batch being computed. Between steps, it refers to the next batch."""
        return self.steps.cursor

    @property
    def step_and_shard(self) -> tuple[GlobalStep, Shard | None]:
        """The script's position in training, as (step, shard).

        Between steps, the step is the one that comes next. The shard is None if none is being computed.
        """
        where = self.loops.where
        return self.steps_applied if where.step is None else where.step, where.shard

    @property
    def is_exact(self) -> bool:
        """Whether both the kernels and the method of combining gradients are deterministic, bit for bit."""
        return accelerator.is_exact(self.prepared.parameters) and self.steps._state.reducer.strategy.deterministic

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the current weights, buffers and optimizer state as tensors by name.

        Tensors that `stored_tensors` reads from a checkpoint have the same names, so the two can be compared.
        """
        dense = named_tensors([*self.prepared.model], capture(self.prepared, Start.of(self.prepared)).blob())
        return dense | block_tensors(self.prepared.partitioned)

    def _open_checkpoints(self) -> CheckpointStore:
        assert self._start is not None
        return _OneCheckpoint(plugins.installed().make_checkpoint_store(self._start[0]), self._start[1])

    def _passes_of(self, batch: Batch, site: LoopSite | None = None) -> Passes:
        context = self.loops.context
        position = self.loops.position
        assert position.loader is not None
        opened = OpenBatch(batch.step, position.loader, position.start, self.steps.cursor.shards)
        if (observer := self._observer.step_begins(opened)) is not None:
            if site is None:
                return RehearsedPasses(context, opened, observer)
            return RehearsedMergedPasses(context, opened, observer).in_loop(site)
        return BatchLoop.passes_of(self.loops.batch_loop, batch, site)

    def _offer_state(self, snapshot: Callable[[], Snapshot] | None) -> None:
        self._observer.may_save(self.steps.global_step, None if snapshot is None else partial(self._write, snapshot))

    def _write(self, snapshot: Callable[[], Snapshot], store: CheckpointStore) -> str:
        part, _ = self._checkpoints.parts.own_part(alone(self.setting.worker, ViewNumber(1)), snapshot())
        part = replace(part, pooled=())
        storage_format.write(store, part, lambda: None)
        storage_format.complete(store, part)
        return part.name


def _for_one_process(spec: JobSpec, start: tuple[str, str] | None) -> JobSpec:
    return replace(
        spec,
        workers=1,
        min_workers=1,
        max_workers=1,
        servers=0,
        cluster=None,
        telemetry="",
        telemetry_options={},
        recut_after_s=None,
        keep_best="",
        checkpoint="" if start is None else start[0],
        checkpoint_every_s=0.0,
        checkpoint_every_steps=0,
        resume=() if start is None else (start[1],),
        auto_resume=False,
    )


class _OneCheckpoint(CheckpointStore):
    """A read-only wrapper of a store that hides all checkpoints but `name`, so that a replay starts from that one."""

    def __init__(self, store: CheckpointStore, name: str) -> None:
        self._store = store
        self._name = name

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        return self._store.get(key, start, stop)

    def list(self, prefix: str) -> Iterator[str]:
        return (key for key in self._store.list(prefix) if manifests.whole([key]) in ([], [self._name]))

    def _refuse(self, key: str, data: object = None) -> NoReturn:
        raise PermissionError(f"a replay does not change {key}")

    put = put_if_absent = delete = _refuse
