"""A script that calls `trainer.train()`. Its arguments name features that make a resume hard.

SETTINGS has further training arguments as JSON, and STEPS_ALLOWED the steps after which the feature "chain" stops.
"""

import copy
import itertools
import json
import os
import sys
import time
from pathlib import Path

import disturbances
import torch
import torch.distributed as dist
import transformers
from accelerate import state as accelerate_state
from transformers.trainer_utils import get_last_checkpoint

FEATURES = {*sys.argv[1:]}
ZERO_STAGE = next((stage for stage in (1, 2, 3) if f"zero-{stage}" in FEATURES), 0)
if ZERO_STAGE:
    import zero_on_cpus

TOKENS = torch.randint(2, 64, (48, 6), generator=torch.Generator().manual_seed(1))
TOKENS[:, 0] = torch.arange(48)
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
SETTINGS = {
    "fsdp": {"fsdp": True, "fsdp_config": {"state_dict_type": "FULL_STATE_DICT"}},
    "shards": {"fsdp_config": {"state_dict_type": "SHARDED_STATE_DICT"}},
    "stream": {"accelerator_config": {"dispatch_batches": False}},
    "workers": {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"},
    "only-model": {"save_only_model": True, "save_total_limit": 1},
    "early": {"eval_strategy": "steps", "eval_steps": 1, "eval_on_start": True, "metric_for_best_model": "loss"},
    "impatient": {"eval_strategy": "steps", "eval_steps": 7, "eval_on_start": True, "metric_for_best_model": "loss"},
    "best": {"eval_strategy": "steps", "eval_steps": 5, "load_best_model_at_end": True, "save_total_limit": 1},
    "worst": {"greater_is_better": True},  # so that the best checkpoint is not the last one
    "drop-last": {"dataloader_drop_last": True},
    "adafactor": {"optim": "adafactor"},
    "long": {"max_steps": 60, "save_steps": 30},
    "no-skip": {"ignore_data_skip": True},
    "grpo": {"num_generations": 2, "max_completion_length": 3, "num_iterations": 2, "bf16": False, "beta": 0.1},
    "reference": {"sync_ref_model": True, "ref_model_sync_steps": 2},
}


class Disturb(transformers.TrainerCallback):
    def __init__(self, earlier_steps):
        self.earlier_steps = earlier_steps

    def on_step_end(self, args, state, control, **_):
        disturbances.after_step(self.earlier_steps + state.global_step)


class Anchor(transformers.TrainerCallback):
    """Pulls the weights towards those with which training began, and towards their own moving average."""

    def on_train_begin(self, args, state, control, model, **_):
        self.first = {name: one.detach().clone() for name, one in model.named_parameters()}
        self.mean = copy.deepcopy(self.first)

    @torch.no_grad()
    def on_optimizer_step(self, args, state, control, model, **_):
        for name, one in model.named_parameters():
            one.lerp_(self.first[name], 0.05).lerp_(self.mean[name].lerp_(one, 0.2), 0.05)


class Schedule(transformers.TrainerCallback):
    def on_epoch_begin(self, args, state, control, optimizer, **_):
        optimizer.param_groups[0]["weight_decay"] += 1.0

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 3:
            model.lm_head.requires_grad_(False)


class Chain(transformers.TrainerCallback):
    """Stops the training as before a time limit."""

    def __init__(self):
        self.steps = 0

    def on_step_end(self, args, state, control, **_):
        self.steps += 1
        control.should_training_stop |= self.steps >= int(os.environ.get("STEPS_ALLOWED", "99"))


class Tracker(transformers.TrainerCallback):
    """Has a clock and a file, and loses its connection at a notice."""

    def on_train_begin(self, args, state, control, **_):
        self.began, self.deadline, self.pid = time.time(), time.monotonic() + 3600, os.getpid()
        os.environ["BEGUN"] = repr((self.began, self.deadline, self.pid))

    def on_step_end(self, args, state, control, **_):
        assert os.environ["BEGUN"] == repr((self.began, self.deadline, self.pid))
        if state.global_step == 1:
            self.file = "notes.txt"
            Path(self.file).touch()
        if os.path.exists(f"notice:{disturbances.RANK}:{state.global_step}"):
            raise ConnectionResetError("Connection lost")


class Subclass(transformers.Trainer):
    passes, unseen = 0, itertools.count()

    def compute_loss(self, model, inputs, *args, **options):
        result = super().compute_loss(model, inputs, *args, **options)
        if not model.training:
            return result
        if "stateless" not in FEATURES:
            self.passes += 1
        return result * (1 + self.passes * ("counter" in FEATURES) + next(self.unseen) * ("hidden" in FEATURES))

    def _save_scaler(self, folder):
        if "unsavable" in FEATURES and "-step-000000012" in folder:
            raise OSError("the disk is full")

    def _load_optimizer_and_scheduler(self, checkpoint):
        if "forgetful" not in FEATURES:
            super()._load_optimizer_and_scheduler(checkpoint)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS[:28])


def collate(rows):
    batch = transformers.default_data_collator(rows)
    if "masks" in FEATURES:
        batch["input_ids"] = batch["input_ids"].masked_fill(torch.rand(batch["labels"].shape) < 0.3, 0)
    return batch


def allow_fsdp_on_cpus():
    plain = accelerate_state.AcceleratorState.__init__

    def initialize(self, *args, **options):
        plain(self, *args, **options)
        if (plugin := options.get("fsdp_plugin")) is not None:
            self.fsdp_plugin, self.distributed_type = plugin, accelerate_state.DistributedType.FSDP
            accelerate_state.PartialState().distributed_type = self.distributed_type

    accelerate_state.AcceleratorState.__init__ = initialize


def make_model():
    sizes = {"vocab_size": 64, "hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "attention_dropout": 0.1 * ("dropout" in FEATURES)}
    config = (transformers.MixtralConfig if "experts" in FEATURES else transformers.LlamaConfig)(**sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained("base")
    dist.barrier()
    if "partitioned-load" in FEATURES:  # while such arguments exist, ZeRO-3 partitions a model as it is loaded
        _arguments = transformers.TrainingArguments("output", **zero_on_cpus.settings(ZERO_STAGE, FEATURES))
    model = transformers.AutoModelForCausalLM.from_pretrained(
        "base", dtype=torch.bfloat16 if "adafactor" in FEATURES else None
    )
    if "frozen" in FEATURES:
        model.model.embed_tokens.requires_grad_(False)
    if "unused" in FEATURES:
        model.unused = torch.nn.Linear(2, 2)
    if "lora" not in FEATURES:
        return model
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM"))
    model.get_base_model().model.norm.requires_grad_("norm" in FEATURES)
    return model


def make_trainer(model, stage):
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 12, "save_steps": 5}
    settings |= {"learning_rate": 0.01, "logging_steps": 4, "use_cpu": True, "disable_tqdm": True, "report_to": "none"}
    for feature in filter(FEATURES.__contains__, SETTINGS):
        settings |= SETTINGS[feature]
    if ZERO_STAGE:
        settings |= zero_on_cpus.settings(ZERO_STAGE, FEATURES)
    settings |= json.loads(os.environ.get("SETTINGS", "{}"))
    callbacks = [Disturb(12 * stage), *[Anchor()] * ("anchor" in FEATURES), *[Schedule()] * ("schedule" in FEATURES)]
    callbacks += [transformers.EarlyStoppingCallback(9, 100.0)] * ("early" in FEATURES)
    callbacks += [transformers.EarlyStoppingCallback(1)] * ("impatient" in FEATURES)
    callbacks += [Chain(), Tracker()] * ("chain" in FEATURES)
    if ZERO_STAGE:
        callbacks += zero_on_cpus.callbacks(model, FEATURES)
    if "grpo" not in FEATURES:
        args, data = transformers.TrainingArguments("output", **settings), Stream() if "stream" in FEATURES else ROWS
        return Subclass(model, args, collate, data, ROWS[:4], callbacks=callbacks)
    import datasets
    import tokenizers
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(64)}, "0"))
    return trl.GRPOTrainer(
        model,
        lambda completion_ids, **_: [float(ids[0]) for ids in completion_ids],
        trl.GRPOConfig("output", **settings),
        datasets.Dataset.from_dict({"prompt": [*map(str, range(2, 50))]}),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1"),
        callbacks=callbacks,
    )


def train(trainer):
    if {"fsdp", "reference"} <= FEATURES:  # TRL cannot update a reference model whose root stays gathered
        trainer.ref_model.set_reshard_after_forward(True)
    if "used-early" in FEATURES:  # after this, ZeRO-3 keeps whole copies of the small weights
        with torch.no_grad():
            trainer.ref_model(TOKENS[:1])
    own = get_last_checkpoint("output") if "resumes" in FEATURES and os.path.isdir("output") else None
    try:
        trainer.train(resume_from_checkpoint=own or "fallback" in FEATURES)
    except ValueError, FileNotFoundError:  # only rank 0 creates the folder
        if "fallback" not in FEATURES:
            raise
        trainer.train()


def weights_of(model):
    if ZERO_STAGE:
        return zero_on_cpus.weights_of(model)
    tensors = model.state_dict().values()
    assert all(hasattr(one, "full_tensor") == ("fsdp" in FEATURES) for one in tensors)
    return torch.cat([(one.full_tensor() if "fsdp" in FEATURES else one).flatten() for one in tensors]).tolist()


def main():
    dist.init_process_group("gloo")
    allow_fsdp_on_cpus()
    transformers.set_seed(5)
    model, weights, modes = make_model(), [], []
    for stage in range(2 if "stages" in FEATURES else 1):
        if "folds" in FEATURES and os.path.exists(f"fold-{stage}"):
            continue
        del ROWS[: stage * ("folds" in FEATURES)]
        trainer = make_trainer(model, stage)
        train(trainer)
        weights += weights_of(model)
        modes.append(model.training)
        Path(f"fold-{stage}").touch()
    log = [[value for name, value in row.items() if name.endswith("loss")] for row in trainer.state.log_history]
    if dist.get_rank() == 0:
        Path("result.json").write_text(json.dumps({"weights": weights, "log": log, "modes": modes}))
    dist.barrier()
    os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads


main()
