"""The implementation behind :class:`Run`, the API that training scripts call.

It creates and connects the components that one worker process needs for training.
"""

import atexit
import functools
import io
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch

from orch_core import plugins
from orch_core.contracts import partitioned
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.errors import BadStep, ConfigurationError, OrchError, PluginError
from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.job import JobStatus
from orch_runtime.checkpoints import manifests, starts
from orch_runtime.dataplane.device.transport import TransportOptions
from orch_runtime.dataplane.step.gradient_reducer import GradientReducer
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_runtime.dataplane.tensors.model_buffers import BufferLayout
from orch_runtime.local import local_ranks
from orch_runtime.local.temporary_places import hosts_vanish
from orch_runtime.patch_registry import Patch
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.worker.checkpoint.other_places import OtherPlaces
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.save_once import FileSaver
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.data.seeds import seed_all
from orch_runtime.worker.devices import accelerator, device_selection
from orch_runtime.worker.diagnostics.port_mistakes import Mistake
from orch_runtime.worker.failures import script_errors
from orch_runtime.worker.failures.device_guard import DeviceGuard
from orch_runtime.worker.failures.failure_save import FailureSave
from orch_runtime.worker.internals import seed_calls, version_checks
from orch_runtime.worker.loops.gathering import Gathering
from orch_runtime.worker.loops.loop_setup import ONE_TRAINING, LoopSetup
from orch_runtime.worker.loops.progress_reporter import Reporter
from orch_runtime.worker.loops.script_tracking import check_names
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.outputs.single_trackers import SingleTrackers
from orch_runtime.worker.outputs.training_writes import ScriptPosition
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.resume import loaded_options
from orch_runtime.worker.resume.initial_weights import NO_LOOP, InitialWeights
from orch_runtime.worker.resume.training_seed import TrainingSeed
from orch_runtime.worker.script_api import last_logs
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.carried_values import Carried, CarriedValues, Values
from orch_runtime.worker.state.deferred_state import StateGone
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.sparse_parameters import sparse_options
from orch_runtime.worker.step import sync_plugins
from orch_runtime.worker.step.curve_recorder import CurveRecorder
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.decisions import Decisions
from orch_runtime.worker.view.standalone import standalone_bridge

PATCH = Patch(
    "sys.excepthook", reason="Under plain Python, adds hints to a script's error, and then calls the earlier hook."
)

RETRY_SHARE = 0.75  # of the grace period; the rest is for the last attempt and the exit
FAILING_S = 10.0  # time limit for the checkpoint that is written when the script fails


class Start(NamedTuple):
    """The point at which a worker expects to start training, as far as it is known before the training loop."""

    checkpoints: tuple[str, ...] = ()  # the names of those that it is asked to restore
    step: GlobalStep = GlobalStep(0)  # the job's step, as the leader last reported it
    has_members: bool = False  # other workers are training already


class Session:
    """The training state of one worker process, which connects the script's API calls to the loops and the job."""

    def __init__(self, setting: WorkerSettings, bridge: ControlBridge, guard: DeviceGuard | None = None) -> None:
        self.setting = setting
        self.pid = os.getpid()
        self.guard = guard  # None under plain Python
        self.prepared = Prepared()
        spec = setting.spec
        self._run_metadata = starts.run_metadata_of(spec, setting.started_at) | {"torch": torch.__version__}
        curves = CurveRecorder(setting, bridge)
        self._checkpoints = CheckpointWriter(
            self._open_checkpoints if spec.checkpoint else None,
            RetentionPolicy(
                self._run_metadata,
                Rule(spec.keep_last, spec.keep_older, Metric.of(spec.keep_best) if spec.keep_best else None),
                one_host=setting.on_one_host,
                of_command=spec.auto_resume if setting.alone else None,
                every_steps=spec.checkpoint_every_steps,
                every_s=spec.checkpoint_every_s if setting.alone else 0.0,
                retry_s=RETRY_SHARE * spec.grace_s,
                is_temporary=hosts_vanish(spec) and not spec.shares_place,
            ),
            bridge.tell_now,
            lambda: bridge.news,
            curves.flush,
            lambda: bridge.read().status.unwritten,
            setting.worker,
            OtherPlaces.of(spec, setting.folder and setting.folder.parent, setting.results, setting.token),
        )
        self.decisions = Decisions(
            setting, bridge, self._run_metadata, lambda: self._checkpoints.reader.origin(self._read_start().checkpoints)
        )
        result_warnings.send_to(self.decisions.warn)
        loaded_options.begin()
        self.seed = TrainingSeed(setting, self.decisions, self._run_metadata, self._origin, lambda: self.steps.started)
        initial_weights = InitialWeights(self.prepared, self.decisions, self._origin)
        self._checkpoints.parts.decisions = lambda: self.decisions.for_manifest() | initial_weights.for_manifest()
        self._checkpoints.reader.decided = lambda: bridge.decided
        self._checkpoints.reader.verifies_blocks = setting.alone
        self.carried = CarriedValues(lambda: self.device)
        self.steps = StepDriver(
            setting, bridge, self.prepared, self._make_engine, self._checkpoints, self.carried, curves
        )
        partitioned.send_warnings_to(self._warn_for_all)
        self.failure_save = FailureSave(bridge, self.steps, self._checkpoints, FAILING_S)
        position = ScriptPosition(
            step=lambda: self.steps.global_step,
            has_reached_loops=lambda: self.steps.started,
            is_fast_forwarding=lambda: self.steps.repeats or self._awaits_first_batch,
            continues_job=lambda: self.step > 0,
            is_training=lambda: self.loops.position.in_epochs,
            has_restored=lambda: self.steps.has_restored,
            shard=lambda: None if (report := self.loops.context.current_pass.report) is None else report.shard,
            losses=lambda: self.loops.context.current_pass.losses(),
        )
        self.outputs: ScriptOutputs = ScriptOutputs(
            setting, position, result_warnings.warn, self.decisions.fail_at_end, bridge.restart
        )
        self.reporter = Reporter(
            setting,
            bridge,
            guard,
            self.prepared,
            self._checkpoints,
            self._training_device,
            lambda: self.steps.is_mean,
            self.outputs,
        )
        self.loops = loops = LoopSetup(
            setting,
            bridge,
            self.steps,
            self.prepared,
            self.reporter,
            self.outputs,
            lambda: self.device,
            initial_weights,
            self.seed,
        )
        self.mesh = loops.context.mesh
        self.generator = loops.context.generator
        loops.context.tracking.prepare = self._prepare
        self.gathering = Gathering(loops, self.outputs, setting.worker, is_main=setting.place == 0)
        self.trackers = SingleTrackers(self.outputs, loops.context.main_code.rely_on_main, lambda: self.uses_own_api)
        self._bridge = bridge
        self._saver = FileSaver(setting.folder, setting.generation)
        self._begun = False
        self._mentions_seed = False
        self._warned: set[str] = set()
        self.uses_own_api: bool = False  # the script has called `orch.init()` before any adapter has started
        self._agreed_start: Start | None = None
        self.exit_script: Callable[[], None] = (
            sys.exit
        )  # a worker replaces it by an exit that runs no more of the script
        self.at_script_end: list[Callable[[], None]] = []  # called if the script reaches its last line

    @classmethod
    def alone(cls, setting: WorkerSettings) -> Session:
        """Set up training for a script that was started with plain `python`, as a job with a single worker.

        This installs a hook that explains uncaught exceptions, and another that writes the job's summary at exit.
        """
        seeds = seed_calls.so_far()
        session = cls(setting, standalone_bridge(setting))
        seed_calls.given.update(seeds)
        session.reporter.summary.check()
        previous = sys.excepthook

        def explain(kind: type[BaseException], error: BaseException, trace: Any) -> None:
            session.loops.guard.has_failed = True
            if isinstance(error, PluginError):  # no line of the script is to blame
                print(f"orch: {error}", file=sys.stderr)
                return
            if isinstance(error, BadStep):
                print(script_errors.for_plain_python(error), file=sys.stderr)
            else:
                script_errors.add_hints(error, session.loops.where)
                previous(kind, error, trace)
            session.save_before_failing(error)

        PATCH.set(sys, "excepthook", explain)
        atexit.register(session._at_exit)
        return session

    def begin(self, *, seeds: bool = True, seed: int | None = None) -> None:
        """Do the work of ``orch.init()``: check the library versions and the device, and seed the generators.

        Plugins for frameworks such as Lightning pass `seeds=False`, so that the script's own seed stays in effect. Only
        the first call does anything, except that any call may give the script's `seed`.
        """
        if not self._begun:
            self.warn_once(version_checks.check_versions())
            self._begun = True
            self.uses_own_api = seeds
            self.trackers.check()
            self.outputs.attempts.may_be_adapted = not seeds
            source = _source()
            self._run_metadata["source"] = None if source is None else manifests.digest(source)
            if re.search(rb"\.(is_main\b|once\()", source or b""):
                self.set_main_duties(MainDuties.END)
            self._mentions_seed = bool(re.search(rb"(torch\.manual_|random\.|set_)seed\(", source or b""))
            torch.set_num_threads(self.setting.spec.threads)
            if self.guard is not None:
                self.guard.check()
            if (ranks := local_ranks.current()).size > 1:  # `run.step` must be equal on all, and may be read on one
                self._agreed_start = ranks.decided("orch.init()", self._read_start)
            if seeds:
                self.seed.begin()
            if seeds and self.setting.spec.checkpoint and not self.setting.local_rank:
                self.loops.initial_weights.start(is_resumed=bool(self.setting.spec.resume), warns=self.is_main)
            self._bridge.tell(activity="building the model")
        if seed is not None:
            self.seed.declare(seed)

    def check_own_loop(self, *, is_per_shard: bool = False) -> None:
        """Check the job's settings for a script that has its own training loop instead of using a framework.

        Raises ConfigurationError if ``--per-worker-batches`` is set, which is only for frameworks. This also fixes the
        seed of the training, and in a new job warns if the workers have different seeds.
        """
        if self.setting.spec.per_worker_batches:
            raise ConfigurationError(
                "--per-worker-batches is for scripts with the Trainer, Accelerate or Lightning: leave it out, and give "
                "run.loader() or run.batches() the global batch size"
            )
        self.loops.begin_own_loop(is_per_shard=is_per_shard)
        if not self.uses_own_api:
            return
        self.loops.initial_weights.end_setup()
        if self.setting.spec.resume:
            self.decisions.inherit_findings(self._origin())
        is_seeded_alike = self.seed.fix(may_be_seeded=self._mentions_seed)
        is_alone = self.setting.alone or self.setting.spec.procs_per_worker > 1
        is_new_job = not (is_alone or self.setting.spec.resume or self._bridge.job_runs())
        self.seed.compares_loader = is_new_job
        if is_new_job and not is_seeded_alike:
            self.loops.context.mistakes.report(Mistake.SEEDS)

    def warn_once(self, warnings: Iterable[str]) -> None:
        """Print those of `warnings` that have not been printed before.

        Only the first worker prints. Use this for warnings that are the same on all workers, such as one about an
        untested library version.
        """
        for warning in warnings:
            if warning not in self._warned and not (self.setting.place or self.setting.local_rank):
                print(f"orch: {warning}", file=sys.stderr, flush=True)
            self._warned.add(warning)

    def _warn_for_all(self, text: str) -> None:
        """Give a warning that every process finds, but only on the main worker or on the first member.

        These are usually the same worker. The main worker may run code of its own, but a job can continue without it.
        """
        if (self.is_main or self.steps.is_first) and self.pid == os.getpid():
            self.decisions.warn(text)

    def seed_all(self) -> None:
        """Seed all generators with the job's seed, as every worker does when it starts."""
        seed_all(self.setting.spec.seed % 2**64, self.generator)
        accelerator.seed(self.setting.spec.seed % 2**64, early=True)

    # ---------------------------------------------------------------- for the script

    @functools.cached_property
    def device(self) -> torch.device:
        """This worker's device. It is looked up on first use, because the script may first import a device backend."""
        return accelerator.own(self.setting.slot) if self.guard is None else self.guard.for_batches(self._parameters())

    @functools.cached_property
    def claimed_device(self) -> torch.device:
        """The value of ``run.device``. Unlike `device`, it never falls back to the CPU if the accelerator is faulty."""
        return self.device if self.guard is None else self.guard.claim()

    def _training_device(self) -> torch.device:
        return self.device if self.guard is None else self.guard.for_training(self._parameters())

    def _parameters(self) -> list[torch.nn.Parameter]:
        return [
            *self.prepared.loose,
            *(parameter for model in self.prepared.models for parameter in model.parameters()),
        ]

    @property
    def _awaits_first_batch(self) -> bool:
        """Whether this worker has received the training state, but will load it only at the script's first batch."""
        return not self.loops.position.preinstalls and self.steps.starting_point.has_waiting_state

    @property
    def step(self) -> GlobalStep:
        step = self.loops.where.step
        if step is None and self.steps.applied is None and not self.loops.position.in_epochs:
            return self._begins_with()
        return self.steps.global_step if step is None else step

    def _begins_with(self) -> GlobalStep:
        """Return the step at which this worker is expected to start training, so that progress bars can start there.

        This works even if the worker has not received the training state yet.
        """
        start = self._agreed_start or self._read_start()
        return self._checkpoints.reader.first_step(start.checkpoints) if start.checkpoints else start.step

    @property
    def joins_members(self) -> bool:
        """Whether other workers were already training when this one started. Read this before the training loop."""
        return (self._agreed_start or self._read_start()).has_members

    def _checkpoint_step(self) -> GlobalStep:
        """Return the step of the checkpoint that this worker is going to restore, or 0 if it will restore none."""
        names = (self._agreed_start or self._read_start()).checkpoints
        return self._checkpoints.reader.first_step(names) if names else GlobalStep(0)

    def _origin(self) -> Manifest | None:
        """Return the manifest of the checkpoint that this worker is going to restore, or None."""
        names = (self._agreed_start or self._read_start()).checkpoints
        try:
            origin = self._checkpoints.reader.origin(names)
        except Exception:  # noqa: BLE001 - a store plugin may raise anything, and loading the checkpoint reports it
            return None
        return None if origin is None else origin[0]

    def _read_start(self) -> Start:
        if not self._bridge.job_runs():
            return Start()
        with self._bridge as stepper:
            return Start(stepper.requests.restore, self._bridge.stands_at, bool(self._bridge.news.living))

    @property
    def is_main(self) -> bool:
        return self.setting.place == 0 and self.setting.local_rank == 0

    @property
    def is_in_trial(self) -> bool:
        """Whether the script is running an extra pass, which must have no effects outside of this process."""
        return self.loops.context.current_pass.is_in_trial

    def note_is_main_read(self) -> None:
        """Report that the script may need the main worker, because the caller's caller has read ``run.is_main``.

        At startup, orch can only guess from the source code whether the script will read that attribute.
        """
        if self.uses_own_api and not torch.compiler.is_compiling() and self.pid == os.getpid():
            self.seed.may_have_branched = True
            self.loops.context.main_code.note_read(sys._getframe(2))

    def prepare(self, *objects: Any) -> None:
        self._check_before_loops("run.prepare()")
        for obj in objects:
            self._prepare(obj)
        self.loops.initial_weights.note_prepared()

    def _prepare(self, obj: Any) -> None:
        self.prepared.add(obj)
        if isinstance(obj, torch.amp.GradScaler) and obj.is_enabled():
            obj.scale(torch.zeros((), device=self.device))  # creates its tensors, which a step without shards needs too

    def keep(self, variables: Sequence[str], objects: Mapping[str, Any]) -> None:
        self._check_before_loops("run.keep()")
        for name, obj in objects.items():
            self.prepared.keep(name, obj)
        tracking = self.loops.context.tracking
        tracking.kept_names = check_names("keep", (*tracking.kept_names, *variables))

    def carry(self, variables: Sequence[str], values: Values) -> Carried:
        self._check_before_loops("run.carry()")
        self.carried.add({**dict.fromkeys(check_names("carry", variables)), **values})
        self.carried.variables = (*self.carried.variables, *variables)
        self.prepared.add(self.carried)
        return Carried(self.carried, self.loops.wrong)

    def _check_before_loops(self, call: str) -> None:
        self.loops.check()
        if self.loops.position.has_ended:
            raise self.loops.wrong(f"{call} after the end of training: {ONE_TRAINING}")
        if self.prepared.closed:
            raise self.loops.wrong(f"{call} after run.epochs() has begun: prepare and keep everything before the loops")

    def stop(self) -> None:
        self.loops.check()
        self.steps.ending.stop_wanted |= not self.is_in_trial

    def save(self, path: Any, obj: Any) -> None:
        self.loops.check()
        if self.steps.repeats or self.is_in_trial:
            return
        step = self.step if self.reporter.has_announced or self.steps.applied is not None else -1
        self.outputs.restore_folder(path)
        try:
            with self.outputs.for_job():
                self._saver.save(path, obj, step)
        except StateGone as error:
            result_warnings.warn(
                f"{self.setting.worker} has skipped run.save({str(path)!r}) while catching up, because {error}",
                is_lasting=False,
            )

    # ---------------------------------------------------------------- for `AdapterSession`

    @property
    def main_prepares(self) -> bool:
        """Whether the worker in slot `w0` is still running the script's code before the training loop."""
        self._bridge.job_runs()  # waits for the first cluster state
        return self._bridge.main_prepares

    @property
    def changed_generation(self) -> int:
        """The generation of the latest rollback, apart from those that only let the main worker's code run again."""
        if not self.setting.generation:
            return 0
        self._bridge.job_runs()  # waits for the first cluster state
        rollbacks = self._bridge.news.rollbacks
        return max((rollback.generation for rollback in rollbacks if rollback.missed_at is None), default=0)

    def set_main_duties(self, duties: MainDuties) -> None:
        """Tell the job which parts of the script must not run without a worker in slot `w0`.

        For example, the script might save its final model only in that worker. Call this before training begins.
        """
        self.loops.context.main_code.declare(duties)

    def report_current_activity(self, activity: str, *, in_trial: bool = False) -> None:
        """Show `activity` in the job's status as what this worker is doing, until the next step begins.

        `in_trial` is true while a framework adapter tests how to split a batch into shards. The other members wait
        during that test.
        """
        self._bridge.tell_now(activity=activity, in_trial=in_trial)

    # ---------------------------------------------------------------- for the steps

    def _open_checkpoints(self) -> CheckpointStore:
        folder = self.setting.folder
        home = "" if folder is None else str(folder.parent)  # under plain Python the path is complete
        spec = self.setting.spec
        if folder is not None and not spec.shares_place:
            # An agent's own folder is JOB@HOST, so nothing has created JOB yet, and the store would follow the umask.
            with suppress(OSError):  # the store reports it
                (folder.parent / spec.name).mkdir(mode=0o700, exist_ok=True)
        return plugins.installed().make_checkpoint_store(spec.checkpoint_url(home))

    def _make_engine(self) -> GradientReducer:
        spec = self.setting.spec
        for name in self.prepared.partitioned:
            from orch_runtime.worker.servers import block_checks  # only jobs with tables import their support

            block_checks.check_job(spec, name, uses_framework=self._begun and not self.uses_own_api)
        strategy = plugins.installed().make_sync(spec.sync, spec.sync_options)
        parameters = zip(self.prepared.names, map(local_shards.local, self.prepared.parameters), strict=True)
        layout = Layout.of(parameters, spec.bucket_bytes, aligned=strategy.is_mean)
        buffers = BufferLayout.of((buffer.name, buffer.tensor) for buffer in self.prepared.buffers)
        agent = str(self.setting.folder)
        shares_device = spec.procs_per_worker > 1
        uuid = (
            "" if layout.device.type == "cpu" else device_selection.uuid(layout.device.type, layout.device.index or 0)
        )
        return GradientReducer(
            strategy,
            spec.sync,
            layout,
            buffers,
            seed=self.seed.value if self.loops.position.is_own_loop else spec.seed,
            shards=spec.shards,
            weights=self.prepared.parameters,
            carries=bool(self.carried.names),
            options=TransportOptions(spec.transport, spec.overlap, self.setting.insecure, agent, shares_device, uuid),
            sparse=sparse_options(self.prepared, spec.procs_per_worker),
            default_routes=sync_plugins.default_routes(),
        )

    # ---------------------------------------------------------------- the end of the process

    def save_before_failing(self, error: BaseException, report: Callable[[], None] = lambda: None) -> None:
        """Try to write a last checkpoint after the script has raised `error`, for at most `FAILING_S` seconds.

        The function `report` is called first, to tell the leader about the error.
        """
        self.steps.data_position.note_failure(error)
        self.failure_save.run(report)

    def settle(self) -> None:
        """Finish this worker's work after its script has ended without an error.

        Run the callbacks in `at_script_end`, unless a stop has ended the script. Then wait until training has ended,
        and until no other worker needs to read state from this one.
        """
        for callback in () if self.loops.position.is_stopped else self.at_script_end:
            callback()
        self.steps.curves.finish_transfers()
        self.loops.settle()
        self._check_that_checkpoint_was_loaded()
        last_logs.deliver(self.steps.differing_logs.uncompared, self.setting, self._bridge, self.decisions)
        self.steps.ending.await_readers()

    def _check_that_checkpoint_was_loaded(self) -> None:
        """Raise ConfigurationError if a resumed job's script has prepared a model, but has never begun to train it.

        Such a script probably wanted to test the saved weights. Under plain Python a script may end wherever it likes.
        """
        self.loops.initial_weights.stop()
        has_skipped_loop = self.uses_own_api and bool(self.prepared.models) and not self.steps.started
        is_resumed_job = bool(self.setting.spec.resume) and not self.setting.alone
        if has_skipped_loop and is_resumed_job and (step := self._checkpoint_step()):
            raise ConfigurationError(NO_LOOP.format(step=step))

    def close(self) -> None:
        """Finish this training and release its resources, so that the same process can start a new one.

        This happens only without `orch run`, for example when a notebook cell with ``orch.init()`` is run again.
        """
        atexit.unregister(self._at_exit)
        with suppress(OrchError):  # of a cell that has failed or was interrupted
            self.settle()
        if self.steps.started:
            self.steps.gradients.close()

    def _at_exit(self) -> None:
        """Finish any pending work and write the job's summary when a script that runs without `orch run` exits."""
        guard = self.loops.guard
        if not guard.has_failed:
            try:
                self.settle()
            except OrchError as error:
                print(f"orch: {error}", file=sys.stderr, flush=True)
                guard.has_failed = True
        status = JobStatus.FAILED if guard.has_failed else JobStatus.INTERRUPTED
        self.reporter.summary.write(status, self.steps.resumed_at)


def _source() -> bytes | None:
    """Return the contents of the running script's source file, or None if there is no such file."""
    try:
        with io.open_code(sys.modules["__main__"].__file__ or "") as file:  # the pinned text, if there is one
            return file.read()
    except AttributeError, OSError:
        return None  # for example, Python reads the script from a terminal
