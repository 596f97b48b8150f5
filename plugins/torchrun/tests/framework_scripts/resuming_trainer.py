"""Hugging Face's Trainer with dropout and shuffling, which continues with `resume_from_checkpoint`."""

import json
import os
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from tests.support.frameworks import die_at


class Failures(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        Path(f"began-{state.global_step}").touch()

    def on_step_end(self, args, state, control, **_):
        die_at(state.global_step)


torch.manual_seed(3)
model = GPT2LMHeadModel(GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=1))
texts = [{"input_ids": row, "labels": row} for row in torch.randint(1, 20, (56, 8))]
args = TrainingArguments(
    "out", per_device_train_batch_size=4, max_steps=12, learning_rate=0.01, save_steps=4, report_to="none",
    disable_tqdm=True, use_cpu=True, ddp_backend="gloo",
)  # fmt: skip
trainer = Trainer(model, args, train_dataset=texts, callbacks=[Failures()])
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if Path("out").exists() else None)
if trainer.is_world_process_zero():
    Path("result.json").write_text(json.dumps([parameter.tolist() for parameter in model.parameters()]))
torch.distributed.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
