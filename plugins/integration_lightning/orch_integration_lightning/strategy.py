"""The Strategy with which a Trainer trains on orch.

The Trainer's own loop runs on every worker, over the placeholders of :mod:`.placeholder`. For the first one of an
optimizer step, `training_step` runs this worker's passes, forward and backward, and exchanges the gradients. Each
placeholder then gets the loss, the outputs and the logged values of its batch. Clipping, the optimizer, schedulers and
callbacks run on every worker as on one process.

The Trainer clears `.grad` after the first `training_step`. So the gradients are put aside until it asks for a backward
pass.

If a hook needs real batches, every worker computes each of them when the Trainer asks for it. The workers then adopt
the gradient of one of them, after the step's last batch.
"""

import contextlib
import fcntl
import functools
import importlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import replace
from types import FrameType
from typing import Any

import torch

import orch_adapters
from orch_adapters import (
    APPEND,
    EarlierState,
    MixedIn,
    Outcome,
    Override,
    Piece,
    Snapshot,
    Training,
    adapter_session,
    curve_name,
    listed,
    say,
)
from orch_core.contracts.errors import NeedsTorchrun
from orch_integration_lightning import (
    device_batches,
    log_replay,
    loggers,
    setup_hooks,
    unsupported_settings,
)
from orch_integration_lightning.batch_hooks import BATCH_HOOKS, need_for_whole_batches
from orch_integration_lightning.logged_curves import LoggedCurves
from orch_integration_lightning.placeholder import LIGHTNING, MicroBatch, Placeholder
from orch_integration_lightning.trainer_checkpoints import Files, agree_on_paths
from orch_integration_lightning.trainer_state import Callbacks, Counters, Results, load_earlier_metrics
from orch_integration_lightning.training_data import JobEpochs, TrainBatches
from orch_integration_lightning.validation import Row, SharedBatches
from orch_runtime.api.patches import Patch
from orch_runtime.api.training import warn_about_result
from orch_runtime.api.trials import FIRST_TRIALS

PATCH = Patch(
    "lightning.LightningModule._on_before_batch_transfer",
    "lightning.Trainer._run_sanity_check",
    "lightning.Trainer.fit_loop.{on_advance_end,on_run_end,epoch_loop._results.log,epoch_loop.val_loop.run}",
    "lightning.Trainer._logger_connector.{log_metrics,on_batch_start}",
    "lightning.pytorch.loggers.Logger.log_metrics",
    "lightning.pytorch.callbacks.ModelCheckpoint.file_exists",
    "lightning.pytorch.plugins.Precision.convert_input",
    reason="While a Trainer runs, keeps its loop and checkpoints in step with the job, and records what it logs.",
    off="--no-integrations",
)

OUTPUT = "the output of training_step()"
STOPS = "trainer.should_stop"
STATISTICS = "the running statistics of BatchNorm"
IGNORED = ("_trainer", "_current_fx_name", "_metric_attributes")  # attributes of the module that the Trainer sets


@functools.cache
def strategy_of(framework: str) -> Any:
    """Return the `OrchStrategy` class for `framework`, which is "lightning.pytorch" or "pytorch_lightning"."""
    base = importlib.import_module(f"{framework}.strategies").SingleDeviceStrategy
    return type("OrchStrategy", (OnOrch, base), {"__module__": __package__, "framework": framework})


class OnOrch(MixedIn):
    """The mixin that turns Lightning's `SingleDeviceStrategy` into `OrchStrategy`. See :func:`strategy_of`."""

    strategy_name = "orch"
    added_attributes = (
        *("run", "training", "batches", "files", "curves", "devices", "nodes", "continues_other", "step_arguments"),
        *("_epochs", "_is_training", "_outcomes", "_applied", "_grads", "_replaced", "_in_pass", "_has_statistics"),
        *("_lock", "_plain_logs", "_hook_changes", "_shown"),
    )
    framework: str
    devices = nodes = 1  # as the script asks for them; the devices are those of all nodes
    continues_other = False  # the script passed a Lightning checkpoint as `ckpt_path`
    lightning_module: Any
    precision_plugin: Any
    checkpoint_io: Any
    optimizers: Any
    lr_scheduler_configs: Any
    accelerator: Any
    training: Training
    step_arguments: tuple[Any, ...] = ()  # of the newest validation_step, after the batch

    def __init__(self, accelerator: Any = None, checkpoint_io: Any = None, precision_plugin: Any = None) -> None:
        options = {"checkpoint_io": checkpoint_io, "precision_plugin": precision_plugin}
        super().__init__(accelerator=accelerator, **options)  # type: ignore[call-arg]
        self.run = orch_adapters.start()
        self.global_rank = int(os.environ.get("RANK", "0"))
        self.cluster_environment = self._part("plugins.environments").LightningEnvironment()
        self.batches: TrainBatches | None = None
        self._epochs: Any = None  # JobEpochs, while it trains
        self._is_training = False
        self._outcomes: Sequence[Outcome] = ()  # of the present step's batches
        self._applied: Snapshot | None = None  # the script's objects after the newest of those batches
        self._grads: list[tuple[torch.nn.Parameter, torch.Tensor | None]] = []
        self._replaced: list[tuple[Any, str]] = []
        self._in_pass = False
        self._shown: dict[str, float] = {}  # logged values that the job has yet to get
        self._hook_changes = 0  # the times that batch hooks have changed the script's objects within a step
        self._has_statistics = False  # of BatchNorm layers, which differ between ranks
        self._lock: int | None = None

    def _plain_state(self) -> Any:
        return super()._plain_state() | {"_root_device": self.root_device, "world_size": 1}

    def _part(self, name: str) -> Any:
        return importlib.import_module(f"{self.framework}.{name}")

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    def overrides(self, *hooks: str) -> bool:
        """Return whether the module or a callback overrides any of `hooks` with code from outside Lightning."""
        owners = (self.lightning_module, *self._trainer.callbacks)
        methods = [getattr(owner, name, None) for owner in owners for name in hooks]
        package = self.framework.partition(".")[0]
        modules = (str(getattr(method, "__module__", "")) for method in methods if method is not None)
        return any(module.partition(".")[0] != package for module in modules)

    # ---------------------------------------------------------------- one of several workers

    @property
    def root_device(self) -> torch.device:
        is_cpu = type(self.accelerator) is self._part("accelerators").CPUAccelerator  # a subclass may use a device
        return torch.device("cpu") if is_cpu else self.run.device

    @property
    def is_global_zero(self) -> bool:
        return self.run.is_main and self.global_rank == 0

    @property
    def processes(self) -> int:
        """The number of processes that the script would have without orch."""
        return orch_adapters.ranks_of(self.run) or self.devices

    @contextlib.contextmanager
    def _in_epoch(self, epoch: int) -> Iterator[None]:
        progress = self._trainer.fit_loop.epoch_progress.current
        before, progress.completed = progress.completed, epoch
        try:
            yield
        finally:
            progress.completed = before

    @property
    def is_shared(self) -> bool:
        """Whether all workers are in the training loop, so that they can wait for each other in a collective call.

        This is false before an epoch's first batch, after training, and while an exception is being handled.
        """
        is_alone = sys.exc_info()[1] is not None or orch_adapters.is_repeating()
        return self._is_training and self.batches is not None and self.batches.given > 0 and not is_alone

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        if src and self.processes > 1:
            raise NeedsTorchrun(f"strategy.broadcast() can send only the value of rank 0 on orch, not of rank {src}")
        if self.is_shared and not self._in_pass:
            return self.run.gather(obj)[0]
        caller = sys._getframe(1)
        is_locked = self._lock is not None  # the main worker may be waiting for this one's lock
        if adapter_session(self.run).is_in_setup and not (is_locked or _is_internal(caller)):
            return orch_adapters.from_main(obj)
        self._note_own_value("strategy.broadcast", caller, obj)
        return obj

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        if self._in_pass:
            self._note_own_value("strategy.reduce_boolean_decision", sys._getframe(1), bool(decision))
        if self._in_pass or not self.is_shared:
            return decision
        decisions = self.run.gather(bool(decision))
        return False not in decisions if all else True in decisions

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Emulate a reduction by returning `tensor` unchanged, except while the call's effect is being tested.

        Within `training_step` the tensor covers one device. Anywhere else it already covers all devices.
        """
        if not isinstance(tensor, torch.Tensor):
            return tensor
        if self._in_pass and self.training.ranks > 1:
            values = self._values_in_pass("strategy.reduce", tensor)
            reduction = str(getattr(reduce_op, "name", reduce_op)).lower()
            return tensor if values is None else orch_adapters.reduced(values, reduction)
        if not _is_internal(caller := sys._getframe(1)):
            if self._in_pass:
                self.training.collectives.has_seen_any = True
            if self.processes > 1 and self.run.is_main:
                call = orch_adapters.call_at("strategy.reduce", caller)
                warn_about_result(
                    f"{call} returns its argument, which covers all devices: do not divide it by world_size"
                )
        return tensor

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Emulate an all-gather by returning `tensor`, which already covers all samples.

        For a multi-process script, the result has an additional leading dimension of size 1.

        Raises:
            NeedsTorchrun: Called in `training_step` with several shards, where it would miss the others' samples.
                A single number of each device is allowed, because it may only be logged.
        """
        if self._in_pass and self.training.ranks > 1 and tensor.numel() == 1 and not sync_grads:
            return torch.stack(self._values_in_pass("all_gather", tensor) or [tensor]).detach()
        if self._in_pass and max(self.run.shards, self.training.ranks) > 1:
            raise NeedsTorchrun(
                "self.all_gather() in training_step() cannot see the other workers' samples on orch: start the job "
                "with --shards 1, or leave it out"
            )
        if self.processes == 1 or orch_adapters.is_from_earlier_release():
            return tensor
        if self.run.is_main:
            warn_about_result("all_gather() returns one row, which covers all devices: do not divide it by world_size")
        return tensor.unsqueeze(0)

    def _values_in_pass(self, name: str, tensor: torch.Tensor) -> list[torch.Tensor] | None:
        """Record a collective in `training_step`. Return simulated values of all ranks during a test, else None."""
        caller = next(frame for frame in orch_adapters.calling_frames(sys._getframe()) if not _is_internal(frame))
        return self.training.collectives.in_pass(orch_adapters.call_at(name, caller), tensor, self.training.ranks)

    def _note_own_value(self, name: str, caller: FrameType, value: object) -> None:
        """Have the next exchange check that all devices have passed the same `value` to the collective `name`."""
        if self._is_training and not _is_internal(caller):
            self.training.collectives.has_seen_any |= self._in_pass
            if self.training.ranks > 1 or not self._in_pass:
                self.training.collectives.note_broadcast(orch_adapters.call_at(name, caller), value)
        elif self.processes > 1 and not _is_internal(caller):  # no exchange follows
            orch_adapters.doubt_broadcast(adapter_session(self.run), orch_adapters.call_at(name, caller))

    def setup_environment(self) -> None:
        """Set up the environment, and lock the Trainer's root folder until the next `barrier`.

        Lightning calls `prepare_data()` next, and several workers must not download the same files at once.
        """
        super().setup_environment()  # type: ignore[misc]
        setup_hooks.adopt(self._trainer, self.framework)
        with contextlib.suppress(OSError):
            self._lock = os.open(self._trainer.default_root_dir, os.O_RDONLY)
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def barrier(self, name: str | None = None) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    # ---------------------------------------------------------------- the whole training

    def overrides_ckpt_path(self) -> bool:
        """Return whether the job has already made steps, and if so print that its state overrides `ckpt_path`."""
        if self.run.step:
            say(self.run, f"training goes on from orch's own state of step {self.run.step}, not from ckpt_path")
        return bool(self.run.step)

    def setup(self, trainer: Any) -> None:
        if trainer.state.fn == "fit":
            unsupported_settings.check(trainer, self.lightning_module)
            self._replace(self.lightning_module, "_on_before_batch_transfer", _unless_stand_in)
            self._replace(self.precision_plugin, "convert_input", _unless_stand_in)
            self.training = Training(self.run, sys._getframe())
            statements = self.training.main_statements
            statements.in_epoch = self._in_epoch
            statements.framework_objects = lambda: [trainer, trainer.datamodule, *self.optimizers, *trainer.callbacks]
        super().setup(trainer)  # type: ignore[misc]
        if trainer.state.fn == "fit":
            unsupported_settings.check_optimizers(self.optimizers)
            agree_on_paths(trainer.checkpoint_callbacks)
            self._replace(trainer, "_run_sanity_check", self._check_sanity)
        self.files = Files(self.run, lambda: self.is_shared)
        for callback in trainer.checkpoint_callbacks:
            if hasattr(callback, "file_exists"):  # Lightning's own method asks the main worker, which may be dead
                self._replace(callback, "file_exists", functools.partial(self.files.exists, callback))
        self.curves = LoggedCurves(self.run, trainer)
        self._replace(trainer.fit_loop.epoch_loop._results, "log", self.curves.log_result)
        self._replace(trainer._logger_connector, "log_metrics", self.curves.log_to_all)

    @property
    def _script_objects(self) -> dict[str, Any]:
        """The arguments with which :meth:`Training.begin` finds the script's objects."""
        module = self.lightning_module
        trainer = self._trainer
        return {
            "scopes": {"": {"self": module, "callbacks": trainer.callbacks, "datamodule": trainer.datamodule}},
            "ignored": [("", "self", name) for name in IGNORED],
            "owners": [module],
        }

    def _check_sanity(self, check: Callable[[], None]) -> None:
        """Skip Lightning's sanity check after the job's start, where it would log and save untrained weights."""
        evaluation = self.training.early_evaluation
        if evaluation.is_needless:
            loop = self._trainer.fit_loop.epoch_loop.val_loop
            # The loaders are still set up, because the order of the training data depends on them.
            with PATCH.temporarily(loop, "run", loop.setup_data):
                check()
            return
        with evaluation.running(self.lightning_module, **self._script_objects, is_alike=self.processes == 1):
            check()

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self._trainer
        if trainer.state.fn != "fit":
            return dataloader
        if not trainer.training:
            return SharedBatches(self, dataloader)
        if self.batches is not None:
            raise NeedsTorchrun("the Trainer cannot train on orch with several train dataloaders: join their data")
        self.batches = TrainBatches(
            trainer,
            self.training,
            dataloader,
            devices=self.devices,
            next_epoch=lambda: self._epochs.next(),
            why_whole=need_for_whole_batches(trainer, self.framework.partition(".")[0]),
        )
        return self.batches

    def on_train_start(self) -> None:
        """Register the model, optimizer and Trainer state with orch, and start the job's epoch loop.

        By the time of this hook the Trainer has created all of these objects.
        """
        super().on_train_start()  # type: ignore[misc]
        trainer = self._trainer
        module = self.lightning_module
        run = self.run
        assert self.batches is not None
        trainer._signal_connector.teardown()  # orch decides what a SIGTERM means
        run.prepare(module, *self.optimizers, *(config.scheduler for config in self.lr_scheduler_configs))
        if getattr(self.precision_plugin, "scaler", None) is not None:
            run.prepare(self.precision_plugin.scaler)
        run.keep(trainer=Counters(trainer, self.batches), callbacks=Callbacks(trainer), results=Results(trainer))
        run.keep(metrics=EarlierState(functools.partial(load_earlier_metrics, module)))
        run.keep(files=self.files)
        getattr(trainer.datamodule, "hparams", None)  # created at first use, which would count as a change
        self.training.begin(**self._script_objects)
        self.training.histories.watch({"trainer.loggers": trainer.loggers, "trainer.callbacks": trainer.callbacks})
        if not run.step:
            batch = self.training.batch_message(self.batches.batch_size)
            say(run, f"the Trainer trains on orch: {batch}; --no-integrations leaves it alone")
            for remark in self.batches.remarks:
                self.training.notices.warn(remark)
        self._plain_logs = [logger.log_metrics for logger in trainer.loggers]
        self.training.reports.deliver = lambda report: self._deliver(*report)
        for number, logger in enumerate(trainer.loggers):
            self._replace(logger, "log_metrics", functools.partial(self._log_metrics, number))
        if trainer.loggers:
            self._replace(trainer.logger, "log_metrics", self.curves.log_directly)
        has_ranks = self.training.ranks > 1 and not orch_adapters.is_from_earlier_release()
        self._is_training = True
        self._has_statistics = has_ranks and bool(device_batches.running_statistics(module))
        self._epochs = JobEpochs(self.training, trainer, self.batches, continues_other=self.continues_other)
        self._replace(trainer.fit_loop, "on_advance_end", self._end_epoch)
        self._replace(trainer.fit_loop, "on_run_end", self._end_training)
        self._replace(trainer._logger_connector, "on_batch_start", self._begin_batch)

    def _replace(self, owner: Any, name: str, method: Callable[..., Any]) -> None:
        """Override the method `name` of `owner` until `teardown`. `method` gets the original as its first argument."""
        PATCH.set(owner, name, Override(method, getattr(owner, name)))
        self._replaced.append((owner, name))

    def _log_metrics(self, number: int, log: Callable[..., None], metrics: Any, step: int | None = None) -> None:
        with self.training.reports.sending((number, dict(metrics), step), [number, *metrics]) as is_new:
            session = self.training.session
            if self.training.histories.has_history(self._trainer.loggers[number]) and not session.is_fast_forwarding:
                with session.outputs.for_script():  # orch takes back its rows when steps are repeated
                    self._deliver(number, metrics, step)
            elif is_new:
                self._deliver(number, metrics, step)

    def _deliver(self, number: int, metrics: Any, step: int | None) -> None:
        self._plain_logs[number](metrics, step)
        loggers.flush(self._trainer.loggers[number])

    def _begin_batch(self, begin: Callable[..., None], batch: Any, *args: Any) -> None:
        """Call Lightning's `begin` for a batch, then set the batch size if `batch` is only a stand-in for the data.

        The Trainer weights logged values by the number of samples, which it cannot infer from a stand-in.
        """
        begin(batch, *args)
        if isinstance(batch, Placeholder):
            self._trainer._results.batch_size = batch.orch_micro_batch.size
        elif isinstance(batch, Row):
            self._trainer._results.batch_size = batch.size

    def _end_epoch(self, end: Callable[[], None]) -> None:
        """Run Lightning's end-of-epoch code, `end`, or leave the epoch loop without it if the job's epochs are over."""
        if self._epochs.is_over:
            raise StopIteration  # leaves the loop over epochs
        end()

    def _end_training(self, call_hooks: Callable[[], None]) -> None:
        """End the job's loops, wait for all workers, and then run Lightning's end-of-training hooks.

        A worker that joins now gets the state from before `on_train_end`. If the script is for one process, only the
        main worker continues.
        """
        assert self.batches is not None
        self.batches.finish()
        self._epochs.close()
        self._is_training = False
        self.run.log()
        self.training.session.seed_end()
        if self.processes == 1:
            self.training.session.leave_end_to_main()
        call_hooks()

    def teardown(self) -> None:
        for owner, name in self._replaced:
            vars(owner).pop(name, None)
        self._replaced = []
        if self._epochs is not None and not self._outcomes:  # this worker has joined after the last step
            self.lightning_module.zero_grad()
        super().teardown()  # type: ignore[misc]

    # ---------------------------------------------------------------- a step

    def batch_to_device(self, batch: Any, device: Any = None, dataloader_idx: int = 0) -> Any:
        if isinstance(batch, Placeholder | Row):
            return batch
        return super().batch_to_device(batch, device, dataloader_idx)  # type: ignore[misc]

    def training_step(self, batch: Any, *rest: Any) -> Any:
        """Return the `training_step` output of the micro-batch that the placeholder `batch` stands for.

        The first call in an optimizer step computes all of its micro-batches, together with the other workers.
        """
        assert self.batches is not None
        given = self.batches.newest
        is_placeholder = isinstance(batch, Placeholder)
        if given is None or not (is_placeholder or self.batches.are_real):
            raise NeedsTorchrun("the Trainer trains on orch with one DataLoader: do not put it into a list or dict")
        if not given.size:
            return torch.zeros((), device=self.root_device, requires_grad=True)
        outcome = self._shared_outcome(given, rest) if is_placeholder else self._own_outcome(batch, given, rest)
        trainer = self._trainer
        shown = log_replay.replay(self.lightning_module, outcome, outcome.parts if self.training.ranks else ())
        self._shown |= {curve_name(name): value for name, value in shown.items()}
        if not self.training.session.is_before_exchange:  # real batches are exchanged after the step's last one
            self.run.log(**self._shown)
            self._shown = {}
        trainer.should_stop = trainer.should_stop or any(part.results.get(STOPS) for part in outcome.parts or [outcome])
        if outcome.loss is None:
            return None
        loss = torch.tensor(outcome.loss * trainer.accumulate_grad_batches, device=self.root_device, requires_grad=True)
        return {"loss": loss, **outcome.results.get(OUTPUT, {})}

    def _shared_outcome(self, given: MicroBatch, rest: tuple[Any, ...]) -> Outcome:
        """Apply and return the outcome of a micro-batch. For a step's first one, the workers compute all of them."""
        if given.number:
            self._check_hooks(given, rest)
        else:
            self._compute_step(given, rest)
        outcome = self._outcomes[given.number]
        with self._computing():
            self.training.apply(outcome, given.number)
        is_followed = given.number + 1 < len(self._outcomes) and self.overrides(*BATCH_HOOKS)
        self._applied = self.training.state.dormant.snapshot() if is_followed else None
        return outcome

    def _own_outcome(self, batch: Any, given: MicroBatch, rest: tuple[Any, ...]) -> Outcome:
        """Compute the real `batch` on this worker, as one process would, and return its outcome."""
        if given.number:
            self._put_gradients_back()  # the Trainer has not asked for them if the last batch had no loss
        else:
            self.training.session.take_gradients()
        with self._computing():
            outcome = self.training.compute_alone(given.step, given.number, lambda: self._pass(batch, rest, scale=1.0))
        if not given.number:
            self._put_gradients_aside()
        self._outcomes = [outcome]
        return outcome

    def _check_hooks(self, given: MicroBatch, rest: tuple[Any, ...]) -> None:
        """End the job if a batch hook has changed the loss of a micro-batch that is computed already.

        The test computes that micro-batch with and without the hook's changes. Most hooks only count or record, so it
        runs only for the first change, the second, the fourth and so on.
        """
        changed = {} if self._applied is None else self._applied.changes()
        if not (paths := [path for path, (operation, _) in changed.items() if operation != APPEND]):
            return
        assert self._applied is not None
        self._hook_changes += 1
        if self._hook_changes.bit_count() > 1:
            return
        first = tuple(index - given.number for index in rest[:1])
        with self._computing():
            matters = self.training.changes_loss(given.number, functools.partial(self._compute, first), self._applied)
        if matters:
            self.training.session.refuse(
                f"a hook sets {listed(paths)} between the batches of one optimizer step, which orch computes together, "
                "so training_step() would see the first value: set it in training_step()"
            )

    def _compute_step(self, given: MicroBatch, rest: tuple[Any, ...]) -> None:
        self.training.session.take_gradients()
        with self._computing():
            self._outcomes = self.training.compute(given.step, functools.partial(self._compute, rest))
            self._check_joined_devices(rest)
        self._put_gradients_aside()
        if self._has_statistics and not self.run.step_is_skipped:
            device_batches.unpack(
                self._outcomes[-1].results[STATISTICS], device_batches.running_statistics(self.lightning_module)
            )

    def _check_joined_devices(self, rest: tuple[Any, ...]) -> None:
        """End the job if several devices' batches are computed as one, and the loss is not the mean of theirs."""
        assert self.batches is not None
        if not self.batches.not_a_mean or self.run.step >= FIRST_TRIALS:
            return
        with device_batches.fixed_statistics(self.lightning_module), self.training.main_statements.in_trial():
            is_mean = self.training.is_mean_over(self.batches.joined, functools.partial(self._compute, rest))
        if not is_mean:
            self.training.session.refuse(self.batches.not_a_mean)

    @contextlib.contextmanager
    def _computing(self) -> Iterator[None]:
        self._in_pass = True
        try:
            yield
        finally:
            self._in_pass = False

    def _compute(
        self, rest: tuple[Any, ...], piece: Piece, pieces: Sequence[Piece]
    ) -> tuple[float | None, dict[str, Any]]:
        """Run forward and backward for one piece. `rest` has the index of the step's first batch, if it is wanted."""
        index = tuple(first + piece.micro_batch for first in rest[:1])
        return self._pass(self.moved(piece.inputs), index, scale=piece.scale)

    def _pass(self, inputs: Any, rest: tuple[Any, ...], *, scale: float) -> tuple[float | None, dict[str, Any]]:
        """Run forward and backward on `inputs`. The hooks around the backward pass run later, for the whole batch."""
        module = self.lightning_module
        trainer = self._trainer
        stopped = trainer.should_stop
        with log_replay.recorded(module, inputs) as results:
            output = super().training_step(inputs, *rest)  # type: ignore[misc]
            loss = output.get("loss") if isinstance(output, Mapping) else output
            if loss is not None:
                self.training.exchange.note_loss(loss)
                loss = loss / trainer.accumulate_grad_batches
                scaled = loss * scale
                scaler = getattr(self.precision_plugin, "scaler", None)
                self.precision_plugin.backward(scaled if scaler is None else scaler.scale(scaled), module, None)
        if self._has_statistics:
            results[STATISTICS] = device_batches.packed(device_batches.running_statistics(module))
        if trainer.should_stop != stopped:
            results[STOPS] = True
            trainer.should_stop = stopped
        if isinstance(output, Mapping) and len(output) > 1 and self.overrides("on_train_batch_end"):
            results[OUTPUT] = {name: value for name, value in output.items() if name != "loss"}
        return None if loss is None else float(loss.detach()), results

    def moved(self, inputs: Any, dataloader_idx: int = 0) -> Any:
        """Convert a batch's precision, run the transfer hooks and move it to the device, as the Trainer would."""
        inputs = self.precision_plugin.convert_input(inputs)
        inputs = self.lightning_module._on_before_batch_transfer(inputs, dataloader_idx)
        return super().batch_to_device(inputs, dataloader_idx=dataloader_idx)  # type: ignore[misc]

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **options: Any) -> torch.Tensor:
        module = self.lightning_module
        loss = self.precision_plugin.pre_backward(closure_loss, module)
        self._put_gradients_back()
        return self.precision_plugin.post_backward(loss, module)

    def _put_gradients_aside(self) -> None:
        session = self.training.session
        self._grads = [*zip(session.prepared.parameters, session.take_gradients(), strict=True)]

    def _put_gradients_back(self) -> None:
        for parameter, grad in self._grads:
            parameter.grad = grad
        self._grads = []

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **options: Any) -> Any:
        """Run `closure` first and then step the optimizer, so that no pass runs inside `optimizer.step()`."""
        result = closure()
        return super().optimizer_step(optimizer, lambda: result, model, **options)  # type: ignore[misc]

    # ---------------------------------------------------------------- validation

    def validation_step(self, given: Any, *rest: Any) -> Any:
        if isinstance(given, Row):
            self.training.apply(given.outcome)
            log_replay.replay(self.lightning_module, replace(given.outcome, counts={"samples": given.size}))
            return None
        self.step_arguments = rest
        return super().validation_step(given, *rest)  # type: ignore[misc]

    # ---------------------------------------------------------------- files

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        write = functools.partial(self.checkpoint_io.save_checkpoint, checkpoint, storage_options=storage_options)
        self.files.save(write, filepath)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.files.remove(self.checkpoint_io.remove_checkpoint, filepath)


def _unless_stand_in(convert: Callable[..., Any], batch: Any, *args: Any, **options: Any) -> Any:
    """Call `convert` for a real batch, and return a stand-in unchanged."""
    return batch if isinstance(batch, Placeholder | Row) else convert(batch, *args, **options)


def _is_internal(frame: FrameType) -> bool:
    """Return whether `frame` runs code of Lightning or of orch."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package in LIGHTNING or package.startswith("orch_")
