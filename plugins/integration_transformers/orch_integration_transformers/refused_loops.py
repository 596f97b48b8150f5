"""What a loop for Accelerate cannot have on orch, each said in a sentence."""

from collections.abc import Mapping
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from torch.utils.data import IterableDataset

from orch_core.contracts.errors import ConfigurationError

BACKWARD = (
    "accelerator.backward() outside of a loop that orch knows: write `for epoch in range(n):`, in it model.train(), "
    "and then `for batch in loader:` over what accelerator.prepare() has returned, or use run.loader()"
)
SHARES_OUT = {
    "deepspeed": "DEEPSPEED",
    "fsdp": "FSDP",
    "megatron_lm": "MEGATRON_LM",
    "parallelism": "PARALLELISM_CONFIG",
}


def check_accelerator(options: Mapping[str, Any], environment: Mapping[str, str]) -> None:
    """`options`: the script's. Raises ConfigurationError."""
    for name, variable in SHARES_OUT.items():
        is_set = environment.get(f"ACCELERATE_USE_{variable}", "false").lower() in ("1", "true", "yes")
        if is_set or any(value for key, value in options.items() if key.startswith(name)):
            raise ConfigurationError(
                f"Accelerate cannot train on orch with {name}: it shares a model out, and orch needs all of it on each "
                f"worker"
            )


def check_device(wanted: torch.device, own: torch.device) -> None:
    """Raises ConfigurationError."""
    if wanted.type != own.type:
        raise ConfigurationError(
            f"the Accelerator is for {wanted.type}, and this worker uses {own.type}: leave out `cpu=True`, or hide the "
            f"accelerators from the job"
        )


def check_epochs(found: range) -> None:
    """Raises ConfigurationError."""
    if found.step != 1 or found.start < 0:
        raise ConfigurationError(f"the loop over epochs is over {found}, and orch counts from 0 or more, by 1")


def check_data(loader: Any) -> None:
    """Raises ConfigurationError."""
    if not isinstance(loader.dataset, IterableDataset):
        if isinstance(loader, DataLoaderDispatcher):
            raise ConfigurationError(
                "Accelerate cannot train on orch with dispatch_batches=True: leave it out, each worker reads its part"
            )
    elif loader.batch_sampler is None:
        raise ConfigurationError("all workers share each batch: give the loader a batch_size, and single samples")
    elif loader.skip_batches:
        raise ConfigurationError(
            "skip_first_batches() cannot find the place in a stream that workers share: go on with `orch run --resume`"
        )
