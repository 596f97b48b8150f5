"""A tiny language model with its data and arguments, for the Trainer and for TRL."""

import faults
import torch
from transformers import LlamaConfig, LlamaForCausalLM, TrainerCallback

ARGUMENTS = {
    "output_dir": "output",
    "max_steps": faults.STEPS,
    "use_cpu": True,
    "bf16": False,
    "disable_tqdm": True,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "optim": "sgd",
    "learning_rate": 0.05,
    "save_steps": 20,
    "logging_steps": 4,
    "eval_strategy": "steps",
    "eval_steps": 16,
    "report_to": "none",
}


def model_and_rows():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes))
    return model, [{"input_ids": row, "labels": row} for row in torch.randint(2, 32, (80, 8)).tolist()]


class Faults(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        faults.in_pass(state.global_step)

    def on_step_end(self, args, state, control, **_):
        faults.after_step(state.global_step - 1)


def train(trainer):
    trainer.add_callback(Faults())
    trainer.train()
    if trainer.is_world_process_zero():
        torch.save(trainer.model.state_dict(), "weights.pt")
