"""Comparison of Trainer settings, so that a job does not resume the save of another training, such as another fold."""

import dataclasses
import enum
import re
from collections.abc import Mapping
from typing import Any

import torch
from transformers.trainer_utils import has_length

from orch_adapters import is_own, sample_checksum
from orch_runtime.api.host import current_secrets

DATA = "data set"
BATCH = "batch size"
FOLDER = "output_dir"
#: Arguments that only say where and how a job reports, or where it runs. The batch size is compared as a whole.
IGNORED = re.compile(
    r"run_name|project|report_to|disable_tqdm|debug|skip_memory_metrics|local_rank|resume_from_checkpoint|ddp_timeout"
    r"|(log|logging|hub|trackio|wandb|do|vllm_server)_.*|push_to_hub.*|.*_(port|num_proc)"
    r"|dataloader_(pin_memory|prefetch_factor)|per_device_train_batch_size|gradient_accumulation_steps"
)
#: Arguments that concern speed, memory, evaluations and checkpoints, which a user may tune in the middle of a training.
TUNABLE = re.compile(
    r"(eval|save|ddp|torch|vllm|activation|gradient_checkpointing|fsdp|liger).*|.*_eval(_.*)?|use_(cpu|cache|liger.*)"
    r"|dataloader_(?!drop_last).*|tf32|include_.*|prediction_loss_only|enable_jit_checkpoint"
)
TIMESTAMP = re.compile(r"(\d[-_:.T/ ]?){6,}")
ADDRESS = re.compile(r" at 0x[0-9a-f]+")
NAMED = 6  # settings in a message
VALUE_SHOWN = 24  # characters of a value


@dataclasses.dataclass(frozen=True, slots=True)
class Changes:
    """The settings that differ from those of a save, each as its name and both values."""

    decisive: list[str]  # they define the training
    doubtful: list[str]  # another training would change them, but so may another job of the same training
    tuned: list[str]

    def __str__(self) -> str:
        texts = [*self.decisive, *self.doubtful, *self.tuned]
        return ", ".join(texts[:NAMED]) + (f" and {len(texts) - NAMED} more" if len(texts) > NAMED else "")


def describe(trainer: Any) -> dict[str, str]:
    """Return the Trainer's arguments and a checksum of its data, without running the data set's transforms."""
    args = trainer.args
    data = trainer.train_dataset
    length = len(data) if has_length(data) else 0
    if length and hasattr(data, "with_format"):
        rows = data.with_format(None)[[0, length // 2, length - 1]]
    else:
        rows = data.indices if isinstance(data, torch.utils.data.Subset) else data if type(data) is list else None
    names = [field.name for field in dataclasses.fields(args) if field.init and not IGNORED.fullmatch(field.name)]
    secrets = current_secrets()
    return {name: secrets.redact(_text(getattr(args, name, None))) for name in names} | {
        FOLDER: TIMESTAMP.sub("", str(args.output_dir)),
        BATCH: str(args.per_device_train_batch_size * args.gradient_accumulation_steps),
        DATA: f"{length} {sample_checksum(rows, 0)}",
    }


def compare(saved: Mapping[str, str], present: Mapping[str, str], args: Any, *, is_resized: bool) -> Changes:
    """Classify the differences between the saved and the current settings, both results of :func:`describe`.

    Settings that only one side has are ignored, because library versions differ in their arguments.

    A script may derive any argument from the number of ranks, and orch cannot know what its own arguments mean.
    """
    changes = Changes([], [], [])
    known = {
        name for kind in type(args).__mro__ if not is_own(kind) for name in getattr(kind, "__dataclass_fields__", ())
    }
    for name, old in saved.items():
        if (new := present.get(name, old)) == old or (name == BATCH and is_resized):
            continue
        is_shown = name not in (DATA, FOLDER) and name in (*known, BATCH) and max(len(old), len(new)) <= VALUE_SHOWN
        text = f"{name} ({old}, now {new})" if is_shown else name
        if name == FOLDER or name not in (*known, DATA, BATCH):
            changes.doubtful.append(text)
        elif TUNABLE.fullmatch(name):
            changes.tuned.append(text)
        else:
            (changes.doubtful if is_resized and name != DATA else changes.decisive).append(text)
    return changes


def _text(value: Any) -> str:
    """Return a value as text that is the same in every process."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type | enum.Enum):
        value = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value) if field.init}
    if isinstance(value, Mapping):
        value = {
            f"{key}: {_text(item)}" for key, item in value.items() if not IGNORED.fullmatch(str(key)) and key != "token"
        }
    if isinstance(value, set | frozenset):
        value = sorted(map(_text, value))
    return f"[{', '.join(map(_text, value))}]" if isinstance(value, list | tuple) else ADDRESS.sub("", str(value))
