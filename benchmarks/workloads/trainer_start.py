"""Workload of first_step.py: one step of a tiny Llama under the Trainer, with the time at which each phase ends.

    trainer_start.py FILE

It imports transformers only after its first statement, so orch's fork server cannot do that for it.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

ended = {"launch": time.time()}

from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments  # noqa: E402

ended["imports"] = time.time()
processes = int(os.environ.get("WORLD_SIZE", "1"))
torch.manual_seed(7)
sizes = {"hidden_size": 16, "intermediate_size": 48, "num_attention_heads": 2, "num_hidden_layers": 2, "vocab_size": 64}
arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=4 // processes,
    max_steps=1,
    use_cpu=True,
    ddp_backend="gloo" if processes > 1 else None,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 4))]
trainer = Trainer(LlamaForCausalLM(LlamaConfig(**sizes)), arguments, train_dataset=rows)
ended["set-up"] = time.time()
register_optimizer_step_post_hook(lambda *_: ended.update(step=time.time()))
trainer.train()
if trainer.is_world_process_zero():
    Path(sys.argv[1]).write_text(json.dumps(ended))
