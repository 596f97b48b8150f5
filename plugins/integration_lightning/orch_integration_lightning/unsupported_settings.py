"""Checks that reject Trainer settings that orch does not support, before training starts."""

from collections.abc import Iterator
from typing import Any

from orch_core.contracts.errors import NeedsTorchrun

REPLACED = ("auto", "orch", "single_device")  # and all kinds of ddp
SEVERAL = ("BatchSizeFinder", "LearningRateFinder")  # also those of a Tuner
SECOND_MODEL = ("StochasticWeightAveraging", "WeightAveraging", "EMAWeightAveraging")


def is_single_device(strategy: Any) -> bool:
    """Return whether `strategy` is Lightning's single-device strategy, which ignores any further devices."""
    return _name(strategy).lower().replace("_", "").startswith("singledevice")


def check_strategy(strategy: Any) -> None:
    """Raise NeedsTorchrun unless `strategy` is automatic, single-device, a kind of DDP, or orch's own."""
    name = _name(strategy)
    plain = name.lower().removesuffix("strategy")
    if plain not in (*REPLACED, "singledevice") and not plain.startswith("ddp"):
        raise NeedsTorchrun(
            f"strategy={name!r} does more than share out batches, and orch needs the whole model on each worker: "
            f"leave strategy out, or write the loop by hand and shard the model over run.mesh()",
            is_distributed=True,
        )
    if getattr(strategy, "_ddp_comm_hook", None) is not None:
        raise NeedsTorchrun("orch has no DDP for a ddp_comm_hook: leave it out, and choose a compression with --sync")


def check_fabric(processes: int) -> None:
    """Raise NeedsTorchrun for a Fabric of several processes, in which the workers would wait for each other in vain."""
    if processes > 1:
        raise NeedsTorchrun("Fabric needs a process group, which `orch run` does not provide", processes)


def check(trainer: Any, module: Any) -> None:
    """Raise NeedsTorchrun if the Trainer or the LightningModule uses a feature that orch does not support."""
    for why in _reasons(trainer, module):
        raise NeedsTorchrun(f"the Trainer cannot train on orch: {why}")


def _reasons(trainer: Any, module: Any) -> Iterator[str]:
    if not module.automatic_optimization:
        yield (
            "with automatic_optimization = False the LightningModule has a loop of its own; write it with "
            "run.batches(), without the Trainer"
        )
    if trainer.reload_dataloaders_every_n_epochs:
        yield "reload_dataloaders_every_n_epochs changes the data on the way; leave it out"
    if getattr(trainer, "_val_check_time_interval", None) is not None:
        yield "with a time as val_check_interval the workers would validate at different steps; give a number"
    if type(trainer.strategy.checkpoint_io).__name__ == "AsyncCheckpointIO":
        yield "with AsyncCheckpointIO a checkpoint is lost if its writer dies; leave it out"
    for callback in trainer.callbacks:
        name = type(callback).__name__
        if name in SECOND_MODEL:
            yield f"{name} has a second model, which a worker that replaces another would not know; leave it out"
        if name in SEVERAL:
            yield f"{name} trains several times, and a job is one training; find the value without `orch run`"
        if name == "GradientAccumulationScheduler":
            yield f"{name} changes the size of a step on the way; give accumulate_grad_batches a number"


def check_optimizers(optimizers: Any) -> None:
    """Raise NeedsTorchrun unless there is exactly one optimizer, and it is not LBFGS."""
    if len(optimizers) != 1:
        raise NeedsTorchrun(
            f"the Trainer cannot train on orch: configure_optimizers() returns {len(optimizers)} optimizers; return one"
        )
    if type(optimizers[0]).__name__ == "LBFGS":
        raise NeedsTorchrun(
            "the Trainer cannot train on orch: LBFGS computes a batch's loss several times in a step; choose another "
            "optimizer"
        )


def _name(strategy: Any) -> str:
    return strategy if isinstance(strategy, str) else type(strategy).__name__
