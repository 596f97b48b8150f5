"""Checks that reject Trainer settings that orch does not support, before training starts."""

from collections.abc import Iterator
from typing import Any, NoReturn

from orch_adapters import adapter_session, ranks_of, say, start
from orch_core.contracts.errors import ConfigurationError, NeedsTorchrun
from orch_integration_transformers import own_data, version_checks
from orch_integration_transformers.unsupported_accelerate import ONE_HOST

ORDERS = ("random", "sequential", "group_by_length")
BY_HAND = "or write the loop by hand and shard the model over run.mesh()"


def check(trainer: Any, trial: Any) -> None:
    """Raise ConfigurationError if a library lacks something, or orch does not support one of the Trainer's settings."""
    adapter_session().warn_once(version_checks.for_trainer())
    for why in _reasons_for_torchrun(trainer):
        raise NeedsTorchrun(f"the Trainer cannot train on orch: {why}", is_distributed=BY_HAND in why)
    for why in _reasons(trainer, trial):
        raise ConfigurationError(f"the Trainer cannot train on orch: {why}")
    if getattr(trainer.args, "save_on_each_node", False):
        say(start(), ONE_HOST)


def divides_data_by_rank(args: Any) -> bool:
    """Return whether the Trainer's sampling strategy would choose each rank's samples itself."""
    return getattr(args, "train_sampling_strategy", "random") not in ORDERS


def refuse_own_data(trainer: Any, evidence: str) -> NoReturn:
    """Raise NeedsTorchrun for a Trainer whose `_prepare_inputs` was seen to make training data."""
    raise NeedsTorchrun(
        f"the Trainer cannot train on orch: {type(trainer).__name__} makes its own data while it trains, because its "
        f"_prepare_inputs {evidence}"
    )


def _reasons_for_torchrun(trainer: Any) -> Iterator[str]:
    args = trainer.args
    for name in ("deepspeed", "fsdp"):
        if getattr(args, name, None):
            yield f"{name} shares a model out, and orch needs all of it on each worker; leave {name} out, {BY_HAND}"
    if getattr(args, "parallelism_config", None) is not None:
        yield f"parallelism_config shares a model out, and orch needs all of it on each worker; leave it out, {BY_HAND}"
    if getattr(args, "enable_jit_checkpoint", False):
        yield "enable_jit_checkpoint takes over SIGTERM, at which orch saves the job itself; leave it out"
    if divides_data_by_rank(args) and ranks_of(start()) > 1:
        yield f"train_sampling_strategy={args.train_sampling_strategy!r} divides data by rank; choose another"
    if own_data.is_declared(trainer):
        yield f"{type(trainer).__name__} makes its own data while it trains, in groups that orch would cut"


def _reasons(trainer: Any, trial: Any) -> Iterator[str]:
    args = trainer.args
    if trainer.is_model_parallel:
        yield "the model is on several devices, and orch needs all of it on one; load it without device_map"
    if args.auto_find_batch_size:
        yield "auto_find_batch_size changes the batch on one worker only; give per_device_train_batch_size a number"
    if "layerwise" in str(args.optim) or "lomo" in str(args.optim):
        yield f"{args.optim} changes weights before the workers have shared their gradients; choose another optim"
    if trial is not None:
        yield "a hyperparameter search is several trainings, and a job is one; start a job for each"
