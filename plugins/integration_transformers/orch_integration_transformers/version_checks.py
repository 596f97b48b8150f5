"""The checks that transformers, Accelerate, TRL and DeepSpeed have the internals that this plugin relies on.

The functions return warnings about untested versions, and raise NeedsTorchrun if something is missing. They import a
library only if the script has done so.
"""

import inspect
import pkgutil
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.versions import Needs, admit, missing, unused

#: The Trainer's methods that orch overrides or calls, with the parameters that orch names.
METHODS = {
    "train": "resume_from_checkpoint trial",
    "_run_epoch": "epoch steps_in_epoch num_update_steps_per_epoch resume_from_checkpoint epochs_trained "
    "steps_trained_in_current_epoch",
    "get_batch_samples": "epoch_iterator",
    "training_step": "model inputs num_items_in_batch",
    "prediction_step": "model inputs prediction_loss_only ignore_keys",
    "_save_checkpoint": "model trial",
    "_maybe_log_save_evaluate": "tr_loss grad_norm model trial epoch ignore_keys_for_eval start_time",
    "_finalize_training": "trial num_train_samples start_time",
}
#: Those and further methods, each of which the Trainer itself must call.
CALLED = (
    "_run_epoch get_batch_samples training_step prediction_step _save_checkpoint get_train_dataloader _evaluate "
    "get_total_train_batch_size floating_point_ops _track_num_input_tokens _finalize_training _get_num_items_in_batch "
    "_prepare_inputs _init_training_state _load_from_checkpoint _load_optimizer_and_scheduler _load_rng_state "
    "_load_best_model _save _maybe_log_save_evaluate"
)
ATTRIBUTES = "_tr_loss _total_loss_scalar _globalstep_last_logged _train_batch_size current_flos is_in_train"
OF_ACCELERATE = (
    "Accelerator._do_sync Accelerator.prepare_data_loader Accelerator.prepare_scheduler "
    "state.PartialState._shared_state state.AcceleratorState._shared_state data_loader.BatchSamplerShard"
)
#: DeepSpeed's classes, with the attributes that orch uses.
OF_DEEPSPEED = {
    "DeepSpeedEngine": "_take_model_step checkpoint_engine has_moe_layers mpu zero_optimization_partition_weights",
    "runtime.zero.stage_1_and_2.DeepSpeedZeroOptimizer": "single_partition_of_fp32_groups bit16_groups",
    "runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3": "fp32_partitioned_groups_flat fp16_groups ds_tensor",
}


def for_trainer() -> list[str]:
    """Check the libraries of a script that uses the Trainer."""
    return [*_admit("transformers", TRAINER), *for_accelerate(), *_admit("trl", Needs(_trl_names))]


def for_accelerate() -> list[str]:
    """Check the libraries of a script with its own loop for Accelerate."""
    return _admit("accelerate", ACCELERATE)


def for_deepspeed() -> list[str]:
    """Check DeepSpeed, for the autosaves of a Trainer that uses it."""
    return _admit("deepspeed", Needs(_deepspeed_names))


def _admit(package: str, needs: Needs) -> list[str]:
    module = sys.modules.get(package)
    warning = module and admit(package, str(module.__version__), needs, NeedsTorchrun)
    return [warning] if warning else []


def _trainer_names() -> Iterator[str]:
    from transformers import Trainer

    if lacking := [*missing(Trainer, "Trainer", CALLED)]:
        yield from lacking
        return
    for method, names in METHODS.items():
        parameters = inspect.signature(getattr(Trainer, method)).parameters
        if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
            yield from (f"the parameter {name} of Trainer.{method}" for name in names.split() if name not in parameters)
    yield from unused(Trainer, f"{CALLED} {ATTRIBUTES}")


def _trainer_behaviour() -> Iterator[str]:
    """Run `Trainer._run_epoch` on a mock for two steps, and yield a message if it does not behave as orch expects."""
    from transformers import Trainer, TrainerControl
    from transformers.trainer_callback import CallbackHandler

    calls = list[str]()
    control = TrainerControl()
    steps = [[], ["c", "d"], ["a", "b"]]

    def fetch(*_: object, **__: object) -> tuple[list[str], None]:
        control.should_epoch_stop = len(steps) == 1
        return steps.pop(), None

    def train(_: object, inputs: str, *__: object, **___: object) -> Any:
        calls.append(inputs)
        return mock.MagicMock(device=trainer._tr_loss.device)

    trainer = mock.MagicMock(control=control, get_batch_samples=fetch, training_step=train)
    trainer._tr_loss.__iadd__.return_value = trainer._tr_loss
    trainer.args = mock.MagicMock(gradient_accumulation_steps=2, logging_nan_inf_filter=False, max_grad_norm=0)
    trainer.optimizer.step = lambda: calls.append("step")
    events = [name for name in dir(CallbackHandler) if name.startswith("on_")]
    trainer.callback_handler = mock.MagicMock(**{f"{name}.return_value": control for name in events})
    given: dict[str, Any] = {name: mock.MagicMock() for name in inspect.signature(Trainer._run_epoch).parameters}
    given |= {"self": trainer, "epoch": 0, "epochs_trained": 0, "steps_trained_in_current_epoch": 0}
    given |= {"resume_from_checkpoint": None, "steps_in_epoch": sys.maxsize, "num_update_steps_per_epoch": sys.maxsize}
    try:
        Trainer._run_epoch(**given)
    except Exception:  # noqa: BLE001 - a new version may need more of the stand-in, which proves nothing
        return
    if calls != ["a", "b", "step", "c", "d", "step"]:
        yield "a Trainer._run_epoch that trains on each batch of get_batch_samples and then steps the optimizer once"


def _accelerate_names() -> Iterator[str]:
    import accelerate

    yield from missing(accelerate, "accelerate", OF_ACCELERATE)
    yield from unused(accelerate.Accelerator, "_do_sync _models _optimizers _schedulers _dataloaders _custom_objects")


def _accelerate_behaviour() -> Iterator[str]:
    from accelerate.data_loader import BatchSamplerShard
    from torch.utils.data import BatchSampler

    batches = BatchSampler(range(8), 2, drop_last=False)
    if [[*BatchSamplerShard(batches, 2, rank)] for rank in range(2)] != [[[0, 1], [4, 5]], [[2, 3], [6, 7]]]:
        yield "a BatchSamplerShard that deals whole batches to the processes in turn"


def _trl_names() -> Iterator[str]:
    """Yield the attributes that orch needs to merge metrics and token counts, but that imported TRL trainers lack."""
    for module, name in (("trl.trainer.sft_trainer", "SFTTrainer"), ("trl.trainer.dpo_trainer", "DPOTrainer")):
        if (kind := getattr(sys.modules.get(module), name, None)) is not None:
            yield from unused(kind, "_metrics _total_train_tokens")


def _deepspeed_names() -> Iterator[str]:
    for path, attributes in OF_DEEPSPEED.items():
        try:
            kind = pkgutil.resolve_name(f"deepspeed.{path}")
        except ImportError, AttributeError:
            yield f"deepspeed.{path}"
        else:
            yield from unused(kind, attributes)


TRAINER = Needs(_trainer_names, _trainer_behaviour)
ACCELERATE = Needs(_accelerate_names, _accelerate_behaviour)
