"""Checks and error messages for features of Accelerate scripts that orch does not support."""

import ast
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Any

import torch

from orch_adapters import ranks_of, readers, say, start
from orch_core.contracts.errors import NeedsTorchrun

BACKWARD = (
    "accelerator.backward() was called outside a training loop that orch knows: take the batches from a loader that "
    "accelerator.prepare() has returned, in a loop in one of the script's own files, with the model in train() mode. "
    "The function that has this loop must not be a generator"
)
OLD_ITERATOR = (
    "the script reads an iterator of its training loader after the next epoch or another pass has begun, which orch "
    "cannot follow: make a new iterator for each epoch, or take all batches from one iterator with next()"
)
ONE_HOST = "save_on_each_node has no effect: the script runs as on one node, so one host writes each checkpoint"
MODEL_SHARDING_FEATURES = {
    "deepspeed": "DEEPSPEED",
    "fsdp": "FSDP",
    "megatron_lm": "MEGATRON_LM",
    "torch_tp": "TP",
    "parallelism": "PARALLELISM_CONFIG",
}


def check_accelerator(options: Mapping[str, Any], environment: Mapping[str, str]) -> None:
    """Raise NeedsTorchrun if Accelerate is set up to split the model across workers, as with DeepSpeed or FSDP.

    Both `options`, the script's arguments to `Accelerator`, and the `ACCELERATE_USE_*` variables are checked.
    """
    for name, variable in MODEL_SHARDING_FEATURES.items():
        is_set = environment.get(f"ACCELERATE_USE_{variable}", "false").lower() in ("1", "true", "yes")
        if is_set or any(value for key, value in options.items() if key.startswith(name)):
            raise NeedsTorchrun(
                f"Accelerate cannot train on orch with {name}: it shares a model out, and orch needs all of it on each "
                f"worker; a loop that is written by hand can shard it over run.mesh()",
                is_distributed=True,
            )


def check_settings(accelerator: Any) -> None:
    """Raise an error for an Accelerator with settings that orch would otherwise ignore."""
    if accelerator.project_configuration.save_on_each_node:
        say(start(), ONE_HOST)
    if (handler := accelerator.ddp_handler) is not None and handler.comm_hook.value != "no" and ranks_of(start()) > 1:
        raise NeedsTorchrun("orch has no DDP for a comm_hook: leave it out, and choose a compression with --sync")


def check_device(wanted: torch.device, own: torch.device) -> None:
    """Raise NeedsTorchrun if the Accelerator's device, `wanted`, is of another type than this worker's, `own`."""
    if wanted.type != own.type:
        raise NeedsTorchrun(
            f"the Accelerator is for {wanted.type}, and this worker uses {own.type}: leave out `cpu=True`, or hide the "
            f"accelerators from the job"
        )


def check_outer_loops(loops: Sequence[ast.For]) -> None:
    """Raise NeedsTorchrun if there are loops around the training steps that a new worker cannot enter midway."""
    for loop in loops:
        raise NeedsTorchrun(
            f"a worker that joins later cannot find its place in the loop over {ast.unparse(loop.iter)} (line "
            f"{loop.lineno}): write it with `while`, or with range() in the module that calls accelerator.prepare()"
        )


def check_data(loader: Any, *, per_worker_batches: bool) -> None:
    """Raise NeedsTorchrun for a loader that skips batches in a way that orch cannot follow."""
    skips = getattr(loader, "skip_batches", 0) or (per_worker_batches and hasattr(loader.batch_sampler, "skip_batches"))
    if skips:
        raise NeedsTorchrun(
            "skip_first_batches() cannot find the place in a stream, or with --per-worker-batches: continue the job "
            "with `orch run --resume`"
        )


def check_readers(iterator: object) -> None:
    """Raise NeedsTorchrun if `itertools.cycle` reads the iterator: it would repeat the first epoch's batches."""
    if any(isinstance(reader, cycle) for reader in readers(iterator)):
        raise NeedsTorchrun(
            "itertools.cycle() repeats the batches of the first epoch, which orch cannot share out: write a generator "
            "with `while True:` and, in it, `for batch in loader: yield batch`"
        )
