"""The Strategy with which a Trainer trains on orch.

The Trainer's own loop goes on as ever: it gets one :class:`GlobalBatch` for each optimizer step, and `training_step`
goes through this worker's passes over it, forward and backward. Afterwards the gradients are the means over the whole
batch on every worker. So clipping, optimizer, schedulers and callbacks are orch's outer body, and run once per step
everywhere.

The Trainer clears `.grad` between the two. So the gradients are put aside until it asks for the backward pass.
"""

import contextlib
import fcntl
import functools
import importlib
import os
import random
import sys
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

import orch_core as orch
from orch_core.contracts.errors import ConfigurationError
from orch_integration_lightning import refused
from orch_integration_lightning.batches import GlobalBatch, TrainBatches
from orch_integration_lightning.epochs import JobEpochs, validations
from orch_integration_lightning.files import Files
from orch_integration_lightning.kept import Callbacks, Counters, Results, forgetful, in_micro_batches
from orch_integration_lightning.logged import LOSS, Recorder, StepLogs
from orch_integration_lightning.metrics import Metrics
from orch_integration_lightning.streams import StreamBatches
from orch_integration_lightning.validation import Row, SharedBatches, replay_row

CHANGED = ("accumulate_grad_batches", "limit_train_batches", "val_check_interval")  # in the Trainer, while it trains


@functools.cache
def strategy_of(framework: str) -> Any:
    """The class for one of the packages that have a Trainer."""
    base = importlib.import_module(f"{framework}.strategies").SingleDeviceStrategy
    return type("OrchStrategy", (OnOrch, base), {"__module__": __package__, "framework": framework})


class OnOrch:
    """Before Lightning's strategy for one device in the bases of :func:`strategy_of`'s classes."""

    strategy_name = "orch"
    framework: str
    devices = 1  # that the script asks for
    continues_other = False  # training begins with a checkpoint of the Trainer's
    lightning_module: Any
    precision_plugin: Any
    checkpoint_io: Any
    optimizers: Any
    lr_scheduler_configs: Any
    accelerator: Any

    def __init__(self, accelerator: Any = None, checkpoint_io: Any = None, precision_plugin: Any = None) -> None:
        options = {"checkpoint_io": checkpoint_io, "precision_plugin": precision_plugin}
        super().__init__(accelerator=accelerator, **options)  # type: ignore[call-arg]
        self.run = _begin()
        self.global_rank = int(os.environ.get("RANK", "0"))
        self.cluster_environment = self._part("plugins.environments").LightningEnvironment()
        self.batches: TrainBatches | None = None
        self._epochs: Any = None  # JobEpochs, while it trains
        self._is_training = False
        self._script_says: dict[str, Any] = {}
        self._grads: list[tuple[torch.nn.Parameter, torch.Tensor | None]] = []
        self._replaced: list[tuple[Any, str]] = []
        self._in_pass = False
        self._lock: int | None = None

    def _part(self, name: str) -> Any:
        return importlib.import_module(f"{self.framework}.{name}")

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    # ---------------------------------------------------------------- one of several workers

    @property
    def root_device(self) -> torch.device:
        is_cpu = type(self.accelerator).__name__ == "CPUAccelerator"
        return torch.device("cpu") if is_cpu else self.run.device

    @property
    def is_global_zero(self) -> bool:
        return self.run.is_main

    @property
    def is_shared(self) -> bool:
        """The workers wait for each other: not before the first step, and not after training."""
        return self._is_training and self.batches is not None and self.batches.given > 0 and sys.exc_info()[1] is None

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        return self.run.gather(obj)[0] if self.is_shared else obj

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        if not self.is_shared:
            return decision
        said = self.run.gather(bool(decision))
        return False not in said if all else True in said

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """A batch is one batch, as on one process."""
        if self._in_pass and self.run.shards > 1:
            raise ConfigurationError(
                "self.all_gather() in training_step() cannot see the other workers' samples on orch: start the job "
                "with --shards 1, or leave it out"
            )
        return tensor

    def setup_environment(self) -> None:
        """What comes next is `prepare_data()`: several workers may not download the same files at once."""
        super().setup_environment()  # type: ignore[misc]
        with contextlib.suppress(OSError):
            self._lock = os.open(self._trainer.default_root_dir, os.O_RDONLY)
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def barrier(self, name: str | None = None) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    # ---------------------------------------------------------------- the whole training

    def goes_on(self) -> bool:
        """The job has made steps already, and its state counts."""
        if self.run.step:
            _say(self.run, f"training goes on from orch's own state of step {self.run.step}, not from ckpt_path")
        return bool(self.run.step)

    def setup(self, trainer: Any) -> None:
        if trainer.state.fn == "fit":
            refused.check_version(importlib.import_module(self.framework.partition(".")[0]).__version__)
            refused.check(trainer, self.lightning_module)
            self._replace(self.lightning_module, "_on_before_batch_transfer", self._before_transfer)
            self._script_says = {name: getattr(trainer, name) for name in CHANGED}
            trainer.accumulate_grad_batches = 1
            if self.run.step:
                trainer.num_sanity_val_steps = 0
        super().setup(trainer)  # type: ignore[misc]
        if trainer.state.fn == "fit":
            refused.check_optimizers(self.optimizers)
        self.files = Files(self.run, trainer.checkpoint_callbacks, lambda: self.is_shared)

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self._trainer
        if trainer.state.fn != "fit":
            return dataloader
        if not trainer.training:
            return SharedBatches(self, dataloader)
        if self.batches is not None:
            raise ConfigurationError("the Trainer cannot train on orch with several train dataloaders: join their data")
        said, accumulate = self._script_says, int(self._script_says["accumulate_grad_batches"])
        interval = said["val_check_interval"]
        if isinstance(interval, int) and accumulate > 1:
            if interval % accumulate:
                raise ConfigurationError(
                    f"val_check_interval={interval} is within a step: on orch it has to be a multiple of "
                    f"accumulate_grad_batches={accumulate}"
                )
            trainer.val_check_interval = interval // accumulate
        is_stream = isinstance(getattr(dataloader, "dataset", None), IterableDataset)
        make = functools.partial(StreamBatches, trainer) if is_stream else TrainBatches
        self.batches = make(
            self.run,
            dataloader,
            accumulate,
            devices=self.devices,
            limit=said["limit_train_batches"],
            validations=functools.partial(validations, trainer),
            next_epoch=lambda: self._epochs.next(),
        )
        trainer.limit_train_batches = 1.0
        return self.batches

    def on_train_start(self) -> None:
        """Everything that the Trainer makes is there."""
        super().on_train_start()  # type: ignore[misc]
        trainer, module, run = self._trainer, self.lightning_module, self.run
        assert self.batches is not None
        trainer._signal_connector.teardown()  # orch decides what a SIGTERM means
        run.prepare(module, *self.optimizers, *(config.scheduler for config in self.lr_scheduler_configs))
        if getattr(self.precision_plugin, "scaler", None) is not None:
            run.prepare(self.precision_plugin.scaler)
        self.metrics = Metrics(module)
        self.logs = StepLogs(run, module, self.metrics)
        run.keep(trainer=Counters(trainer, self.batches), callbacks=Callbacks(trainer), results=Results(trainer))
        run.keep(metrics=self.metrics, files=self.files)
        if not run.step:
            self._introduce()
        self._is_training = True
        self._epochs = JobEpochs(run, trainer, self.batches, continues_other=self.continues_other)
        self._replace(trainer.fit_loop, "on_advance_end", self._end_epoch)
        self._replace(trainer._logger_connector, "on_batch_start", self._begin_batch)

    def _introduce(self) -> None:
        assert self.batches is not None
        _say(
            self.run,
            f"the Trainer trains on orch: each step has {self.batches.batch_size} samples, as without it, and all "
            f"workers share them; `orch run --no-integrations` leaves the Trainer alone",
        )
        if names := forgetful(self._trainer, self.framework.partition(".")[0]):
            _say(
                self.run,
                f"{', '.join(names)} of your callbacks will not know what it has counted on a worker that replaces "
                f"another: give it state_dict() and load_state_dict()",
            )

    def _replace(self, owner: Any, name: str, method: Callable[..., Any]) -> None:
        """Until training is over. `method` gets the owner's first."""
        vars(owner)[name] = functools.partial(method, getattr(owner, name))
        self._replaced.append((owner, name))

    def _begin_batch(self, begin: Callable[..., None], batch: Any, *args: Any) -> None:
        """The Trainer weighs what hooks log by the number of samples, for which it looks into the batch."""
        begin(batch, *args)
        if isinstance(batch, GlobalBatch | Row):
            self._trainer._results.batch_size = batch.size

    def _end_epoch(self, end: Callable[[], None]) -> None:
        """An epoch in which the job was stopped ends after the job was resumed."""
        if self._epochs.is_over:
            raise StopIteration  # leaves the loop over epochs
        end()

    def on_train_end(self) -> None:
        super().on_train_end()  # type: ignore[misc]
        assert self.batches is not None
        self.batches.finish()
        self._epochs.close()
        self._is_training = False
        self.run.log()  # waits until all workers are here: what the script does from now on is its own

    def teardown(self) -> None:
        vars(self._trainer).update(self._script_says)
        for owner, name in self._replaced:
            vars(owner).pop(name, None)
        self._script_says, self._replaced = {}, []
        super().teardown()  # type: ignore[misc]

    # ---------------------------------------------------------------- a step

    def _before_transfer(self, transfer: Callable[..., Any], batch: Any, dataloader_idx: int = 0) -> Any:
        """A hook of the script's gets samples only."""
        return batch if isinstance(batch, GlobalBatch | Row) else transfer(batch, dataloader_idx)

    def batch_to_device(self, batch: Any, device: Any = None, dataloader_idx: int = 0) -> Any:
        if isinstance(batch, GlobalBatch | Row):
            return batch
        return super().batch_to_device(batch, device, dataloader_idx)  # type: ignore[misc]

    def training_step(self, given: Any, *rest: Any) -> Any:
        """All of this worker's passes. Returns the loss over the whole batch."""
        if not isinstance(given, GlobalBatch):
            raise ConfigurationError(
                "the Trainer trains on orch with one DataLoader: do not put it into a list or dict"
            )
        batch, parameters = given.batch, [*self.lightning_module.parameters()]
        for parameter in parameters:
            parameter.grad = None
        for data in batch:
            self._in_pass = True
            try:
                self._pass(batch, data, rest)
            finally:
                self._in_pass = False
        self._grads = [(parameter, parameter.grad) for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None
        means = batch.means
        self.files.agree()
        self.logs.tell(batch.size)
        if LOSS not in means:
            return None
        return torch.tensor(means[LOSS], device=self.root_device, requires_grad=True)

    def _pass(self, batch: Any, data: Any, rest: tuple[Any, ...]) -> None:
        assert self.batches is not None
        pieces, module, total = self.batches.pieces(batch, data), self.lightning_module, 0.0
        weight, factor = sum(piece.share for piece in pieces), self.batches.fullness(batch)
        learns = False
        self.run.weigh(weight)  # before the backward pass, in which gradients may be sent
        with self.logs.of_pass() as logged:
            for piece in pieces:
                scale, recorder = piece.share / weight, Recorder(module)
                with recorder.instead():
                    output = super().training_step(self.moved(piece.inputs), *rest)  # type: ignore[misc]
                    loss = output.get("loss") if isinstance(output, Mapping) else output
                    if loss is not None:
                        learns = True
                        total += scale * float(loss.detach())
                        self._learn(loss if scale * factor == 1.0 else loss * (scale * factor))
                logged.append((piece.size, recorder.found))
        if learns:
            self.run.log(**{LOSS: total})
        else:
            self.run.weigh(0)

    def _learn(self, loss: torch.Tensor) -> None:
        """The hooks around it are for the step, and not for a pass."""
        scaler = getattr(self.precision_plugin, "scaler", None)
        self.precision_plugin.backward(loss if scaler is None else scaler.scale(loss), self.lightning_module, None)

    def moved(self, inputs: Any, dataloader_idx: int = 0) -> Any:
        """As the Trainer does it with a batch."""
        inputs = self.precision_plugin.convert_input(inputs)
        inputs = self.lightning_module._on_before_batch_transfer(inputs, dataloader_idx)
        return super().batch_to_device(inputs, dataloader_idx=dataloader_idx)  # type: ignore[misc]

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **options: Any) -> torch.Tensor:
        module = self.lightning_module
        loss = self.precision_plugin.pre_backward(closure_loss, module)
        for parameter, grad in self._grads:
            parameter.grad = grad
        self._grads = []
        return self.precision_plugin.post_backward(loss, module)

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **options: Any) -> Any:
        """The passes are not within `optimizer.step()`."""
        result = closure()
        return super().optimizer_step(optimizer, lambda: result, model, **options)  # type: ignore[misc]

    # ---------------------------------------------------------------- validation

    def validation_step(self, given: Any, *rest: Any) -> Any:
        if isinstance(given, Row):
            replay_row(self, given)
            return None
        self.step_arguments = rest
        return super().validation_step(given, *rest)  # type: ignore[misc]

    # ---------------------------------------------------------------- files

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if self.batches is not None:
            in_micro_batches(checkpoint, self.batches.accumulate, self.batches.micro_batches)
        write = functools.partial(self.checkpoint_io.save_checkpoint, checkpoint, storage_options=storage_options)
        self.files.save(write, filepath)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.files.once(lambda: self.checkpoint_io.remove_checkpoint(filepath))


def _begin() -> orch.Run:
    """Random numbers go on as the script has seeded them: its data come in the order that they have on one process."""
    before = torch.get_rng_state(), np.random.get_state(), random.getstate()
    run = orch.init()
    torch.set_rng_state(before[0])
    np.random.set_state(before[1])
    random.setstate(before[2])
    return run


def _say(run: orch.Run, text: str) -> None:
    if run.is_main:
        print(f"orch: {text}", file=sys.stderr, flush=True)
