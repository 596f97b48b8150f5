"""The contents of a save: the Trainer's own checkpoint, checksums of it, and the objects that it leaves out."""

import contextlib
import copy
import functools
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from transformers import PreTrainedModel
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

from orch_adapters import RankObjects, checksum_share, sample_checksum, scopes_of
from orch_runtime.api.patches import Patch
from orch_torchrun.api import Autosave

#: Attributes that the Trainer restores, or that hold no state. `_last_loaded_step` describes vLLM's process.
IGNORED = ("state", "control", "accelerator", "is_in_train", "current_gradient_accumulation_steps", "_last_loaded_step")
DATA = ("train_dataset", "eval_dataset", "_eval_dataloaders", "_signature_columns", "_train_batch_size")
#: With these arguments a save is complete, is not pushed, and neither rotates other checkpoints nor becomes the best.
PATCH = Patch(
    "transformers.Trainer.*",
    "transformers.PreTrainedModel.save_pretrained",
    "transformers.trainer_callback.CallbackHandler.on_train_begin",
    "torch.save",
    "torch.optim.Optimizer._process_value_according_to_param_policy",
    reason="Saves between two steps and loads that save exactly, only with --autosave and during train().",
)
WHILE_SAVING: dict[str, Any] = {"save_only_model": False, "save_on_each_node": False, "push_to_hub": False}
WHILE_SAVING |= {"save_total_limit": None, "save_strategy": "no"}
COMPARED = ("learning_rate", "lr_scheduler_type", "max_steps", "num_train_epochs", "optim", "seed", "weight_decay")
TIMESTAMP = re.compile(r"(\d[-_:.T/ ]?){6,}")
BUFFER_BYTES = 1 << 20  # larger buffers of the model, such as quantized weights, are left to the Trainer


@contextlib.contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Give an object, a class or a module other attributes during the block."""
    before = {name: vars(owner)[name] for name in attributes.keys() & vars(owner).keys()}
    for name, value in attributes.items():
        PATCH.set(owner, name, value)
    try:
        yield
    finally:
        for name in attributes.keys() - before.keys():
            delattr(owner, name)
        for name, value in before.items():
            setattr(owner, name, value)


def checkpoint_in(folder: Path, step: int) -> Path:
    return folder / f"checkpoint-{step}"


def write(trainer: Any, folder: Path) -> None:
    """Write the Trainer's checkpoint below `folder`, without changing the Trainer or its `output_dir`."""
    errors: list[Exception] = []
    plain_save = torch.save

    def deferring(act: Callable[..., Any], *args: Any, **options: Any) -> None:
        try:
            act(*args, **options)
        except Exception as error:  # noqa: BLE001 - raised below, after the collectives in which other ranks wait
            errors.append(error)

    def save(obj: Any, f: Any, *args: Any, **options: Any) -> None:
        act = functools.partial(plain_save, obj, f, *args, **options)
        return deferring(act) if str(f).startswith(str(folder)) else act()

    # Some models are saved under older names, and a resume would skip those weights.
    as_in_memory = functools.partialmethod(PreTrainedModel.save_pretrained, save_original_format=False)
    with (
        replaced(trainer.args, output_dir=str(folder), **WHILE_SAVING),
        replaced(trainer.state, stateful_callbacks=copy.deepcopy(trainer.state.stateful_callbacks)),
        replaced(trainer, store_flos=lambda: None, _save=functools.partial(deferring, trainer._save)),
        replaced(trainer, create_model_card=lambda *_, **__: None),
        replaced(PreTrainedModel, save_pretrained=as_in_memory),
        replaced(torch, save=save),
    ):
        trainer._save_checkpoint(trainer.model_wrapped, None)
    if errors:
        raise errors[0]
    if trainer.args.process_index == 0:  # without this file, the Trainer cannot resume
        (checkpoint_in(folder, trainer.state.global_step) / "trainer_state.json").stat()


def load_uncast(load: Callable[[str], None], checkpoint: str) -> None:
    """Load an optimizer's state with its own dtypes. torch would round Adafactor's to those of bfloat16 weights."""
    plain = torch.optim.Optimizer._process_value_according_to_param_policy

    def place(parameter: torch.Tensor, value: torch.Tensor, *args: Any, **options: Any) -> torch.Tensor:
        cast = plain(parameter, value, *args, **options)
        return cast if cast.dtype == value.dtype else value.to(cast.device)

    with replaced(torch.optim.Optimizer, _process_value_according_to_param_policy=staticmethod(place)):
        load(checkpoint)


def settings(trainer: Any) -> dict[str, str]:
    """Return what tells one training from another, such as two folds. It runs none of the data set's transforms."""
    data = trainer.train_dataset
    length = len(data) if has_length(data) else 0
    if length and hasattr(data, "with_format"):
        rows = data.with_format(None)[[0, length // 2, length - 1]]
    else:
        rows = data.indices if isinstance(data, torch.utils.data.Subset) else data if type(data) is list else None
    return {name: str(getattr(trainer.args, name)) for name in COMPARED} | {
        "output_dir": TIMESTAMP.sub("", str(trainer.args.output_dir)),
        "data set": f"{length} {sample_checksum(rows, 0)}",
    }


def checksums(trainer: Any, autosave: Autosave) -> dict[str, int]:
    """Return the checksums of the optimizer's parameters and state, by "INDEX KEY". All ranks must call this."""
    shares = {
        f"{index} {key}": checksum_share(tensor, autosave.rank)
        for index, parameter in enumerate(_optimized(trainer))
        for key, tensor in {"values": parameter, **trainer.optimizer.state.get(parameter, {})}.items()
        if torch.is_tensor(tensor) and (parameter.requires_grad or parameter in trainer.optimizer.state)
    }
    names = autosave.votes.gather([] if autosave.rank else [*shares])[0]
    return dict(zip(names, autosave.votes.reduce([shares.get(name, 0) for name in names], "SUM"), strict=True))


def described(trainer: Any, name: str) -> str:
    """Return a key of :func:`checksums` in words."""
    index, key = name.split(" ", 1)
    parameter = dict(enumerate(_optimized(trainer))).get(int(index))
    names = (name for name, one in trainer.model.named_parameters() if one is parameter)
    return f"the {key} of {next(names, f'parameter {index}')}"


def script_objects(trainer: Any, frame: FrameType) -> RankObjects:
    """Return the script's variables, the Trainer and its callbacks, without what the Trainer's checkpoint has."""
    model, objects = trainer.model, RankObjects(scopes_of(frame))
    callbacks = [  # the others are loggers and progress bars
        one
        for one in trainer.callback_handler.callbacks
        if isinstance(one, ExportableState) or not type(one).__module__.startswith("transformers.")
    ]
    large = [buffer for buffer in model.buffers() if buffer.nbytes > BUFFER_BYTES]
    objects.extend(
        {"": {"trainer": trainer, "callbacks": callbacks}},
        [
            ("", "trainer", name)
            for name in (*IGNORED, *DATA, *["model_wrapped"] * (trainer.model_wrapped is not model))
        ],
        [trainer, trainer.args, *callbacks],
        [*model.modules(), *model.parameters(), *large],
    )
    objects.add_modules_of([trainer, model, *callbacks])
    return objects


def _optimized(trainer: Any) -> list[torch.Tensor]:
    return [parameter for group in trainer.optimizer.param_groups for parameter in group["params"]]
