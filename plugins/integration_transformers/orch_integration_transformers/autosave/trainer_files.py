"""The files of an autosave: the Trainer's checkpoint, its checksums, and the script's objects that it omits."""

import contextlib
import copy
import functools
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from transformers import PreTrainedModel
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

from orch_adapters import RankObjects, RankState, checksum_share, scopes_of
from orch_integration_transformers.autosave import fsdp_shards, zero_partitions, zero_weights
from orch_integration_transformers.autosave.patches import replaced, wrapped
from orch_runtime.api.host import current_secrets
from orch_torchrun.api import Autosave

#: Attributes that the Trainer restores, or that hold no state. `_last_loaded_step` describes vLLM's process.
IGNORED = ("state", "control", "accelerator", "is_in_train", "current_gradient_accumulation_steps", "_last_loaded_step")
DATA = ("train_dataset", "eval_dataset", "_eval_dataloaders", "_signature_columns", "_train_batch_size")
#: The Trainer's sums for its logs, and its notes on the present call. They do not affect the weights.
BOOKKEEPING = re.compile(
    r"_initial_\w+|_(tr|total)_loss\w*|_globalstep_last_logged|current_flos|_created_lr_scheduler|_mixed_mesh_grads"
    r"|_trial|model\..*config\.dtype"
)
#: With these arguments a save is complete, is not pushed, and neither rotates other checkpoints nor becomes the best.
WHILE_SAVING: dict[str, Any] = {"save_only_model": False, "save_on_each_node": False, "push_to_hub": False}
WHILE_SAVING |= {"save_total_limit": None, "save_strategy": "no", "hub_token": None}
BUFFER_BYTES = 1 << 20  # larger buffers of the model, such as quantized weights, are left to the Trainer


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
        replaced(trainer.args, **_without_secrets(trainer.args) | WHILE_SAVING | {"output_dir": str(folder)}),
        replaced(trainer.state, stateful_callbacks=copy.deepcopy(trainer.state.stateful_callbacks)),
        replaced(trainer, store_flos=lambda: None, _save=functools.partial(deferring, trainer._save)),
        replaced(trainer, create_model_card=lambda *_, **__: None),
        replaced(PreTrainedModel, save_pretrained=as_in_memory),
        replaced(torch, save=save),
        fsdp_shards.saving(trainer),
        zero_partitions.saving(trainer, deferring),
    ):
        trainer._save_checkpoint(trainer.model_wrapped, None)
    if errors:
        raise errors[0]
    zero_weights.write(trainer, folder)
    if trainer.args.process_index == 0:  # without this file, the Trainer cannot resume
        (checkpoint_in(folder, trainer.state.global_step) / "trainer_state.json").stat()


def _without_secrets(args: Any) -> dict[str, str]:
    """Return new values for those of the Trainer's `args` that hold a secret, because a checkpoint includes them."""
    secrets = current_secrets()
    texts = {name: value for name, value in vars(args).items() if type(value) is str}
    concealed = {name: secrets.conceal(text, with_weak=False) for name, text in texts.items()}
    return {name: text for name, text in concealed.items() if text != texts[name]}


def load(trainer: Any, plain: Callable[..., None], checkpoint: str, *args: Any, **options: Any) -> None:
    """Call the Trainer's checkpoint loading method `plain`, with patches that restore an autosave bit for bit."""
    with (
        fsdp_shards.loading(trainer, Path(checkpoint)),
        _keep_optimizer_dtypes(),
        wrapped(torch, load=_load_without_cpu_index),
    ):
        plain(checkpoint, *args, **options)


def _load_without_cpu_index(plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Call `torch.load`, which rejects the device "cpu:0" that older Trainers give it on several CPU ranks."""
    if str(options.get("map_location")).startswith("cpu:"):
        options["map_location"] = "cpu"
    return plain(*args, **options)


def _keep_optimizer_dtypes() -> contextlib.AbstractContextManager[None]:
    """Keep the dtypes of a loaded optimizer's state. torch would round Adafactor's to those of bfloat16 weights."""
    plain = torch.optim.Optimizer._process_value_according_to_param_policy

    def place(parameter: torch.Tensor, value: torch.Tensor, *args: Any, **options: Any) -> torch.Tensor:
        cast = plain(parameter, value, *args, **options)
        return cast if cast.dtype == value.dtype else value.to(cast.device)

    return replaced(torch.optim.Optimizer, _process_value_according_to_param_policy=staticmethod(place))


def checksums(trainer: Any, autosave: Autosave) -> dict[str, int]:
    """Return the checksums of the optimizer's parameters and state. All ranks must call this.

    Without DeepSpeed, their names have the form "INDEX KEY".
    """
    if trainer.is_deepspeed_enabled:
        return zero_partitions.checksums(trainer, autosave)
    shares = {
        f"{index} {key}": checksum_share(tensor, autosave.rank)
        for index, parameter in enumerate(_optimized(trainer))
        for key, tensor in {"values": parameter, **trainer.optimizer.state.get(parameter, {})}.items()
        if torch.is_tensor(tensor) and (parameter.requires_grad or parameter in trainer.optimizer.state)
    }
    names = autosave.votes.gather([] if autosave.rank else [*shares])[0]
    return dict(zip(names, autosave.votes.reduce([shares.get(name, 0) for name in names], "SUM"), strict=True))


def drop_unsaved_state(trainer: Any, saved: Mapping[str, int]) -> None:
    """Remove the optimizer state that FSDP creates on loading for parameters that had none when saved."""
    with_state = {name.split(" ")[0] for name in saved if not name.endswith(" values")}
    for index, parameter in enumerate(_optimized(trainer) if trainer.is_fsdp_enabled and with_state else ()):
        if str(index) not in with_state:
            trainer.optimizer.state.pop(parameter, None)


def described(trainer: Any, name: str) -> str:
    """Describe a key of :func:`checksums` for messages, as in "the exp_avg of lm_head.weight"."""
    if trainer.is_deepspeed_enabled:
        return f"the {name}"
    index, key = name.split(" ", 1)
    parameter = dict(enumerate(_optimized(trainer))).get(int(index))
    names = (name for name, candidate in trainer.model.named_parameters() if candidate is parameter)
    return f"the {key} of {next(names, f'parameter {index}')}"


def script_objects(trainer: Any, frame: FrameType) -> RankObjects:
    """Return the script's variables, the Trainer and its callbacks, without what the Trainer's checkpoint has."""
    model = trainer.model
    objects = RankObjects(scopes_of(frame))
    callbacks = [  # the others are loggers and progress bars
        callback
        for callback in trainer.callback_handler.callbacks
        if isinstance(callback, ExportableState) or not type(callback).__module__.startswith("transformers.")
    ]
    large = [buffer for buffer in model.buffers() if buffer.nbytes > BUFFER_BYTES]
    objects.extend(
        {"": {"trainer": trainer, "callbacks": callbacks}},
        [
            ("", "trainer", name)
            for name in (*IGNORED, *DATA, "deepspeed", *["model_wrapped"] * (trainer.model_wrapped is not model))
        ],
        [trainer, trainer.args, *callbacks],
        [*model.modules(), *model.parameters(), *large, *zero_partitions.settings_of(trainer)],
    )
    objects.add_modules_of([trainer, model, *callbacks])
    return objects


def lacks_state(trainer: Any, state: RankState) -> bool:
    """Return whether the Trainer's checkpoint lacks some of the script's state, or the position in a stream."""
    return not has_length(trainer.train_dataset) or not all(
        path[:2] == ("", "trainer") and BOOKKEEPING.fullmatch(".".join(map(str, path[2:])))
        for path in state.changed_paths()
    )


def _optimized(trainer: Any) -> list[torch.Tensor]:
    return [parameter for group in trainer.optimizer.param_groups for parameter in group["params"]]
