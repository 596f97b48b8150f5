"""A Trainer of 12 steps whose model has dropout and is sharded with FSDP2.

Commit 1e3692a1 wrote `sharded/` beside this script with ``orch torchrun --job old --nproc-per-node 2 --autosave saves
sharded.py``, which got SIGTERM while it paused. `result.json` there is from an undisturbed run of torchrun.
"""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from accelerate.state import AcceleratorState, DistributedType, PartialState
from torch import nn


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2), nn.Tanh(), nn.Linear(4, 2))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(x), labels)}


class Pause(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"step {state.global_step}\n", end="", flush=True)
        while state.global_step == 5 and Path("pause").exists():
            time.sleep(0.1)


def allow_fsdp_on_cpus():
    plain = AcceleratorState.__init__

    def initialize(self, *args, **options):
        plain(self, *args, **options)
        if options.get("fsdp_plugin") is not None:
            self.fsdp_plugin = options["fsdp_plugin"]
            self.distributed_type = PartialState().distributed_type = DistributedType.FSDP

    AcceleratorState.__init__ = initialize


dist.init_process_group("gloo")
allow_fsdp_on_cpus()
torch.manual_seed(0)
rows = [{"x": row, "labels": row[:2]} for row in torch.randn(32, 4)]
model = Model()
arguments = transformers.TrainingArguments(
    "output",
    max_steps=12,
    per_device_train_batch_size=2,
    learning_rate=0.05,
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
    fsdp=True,
    fsdp_config={"state_dict_type": "FULL_STATE_DICT"},
)
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Pause()]).train()
values = torch.cat([weight.full_tensor().flatten() for weight in model.state_dict().values()]).tolist()
if dist.get_rank() == 0:
    Path("result.json").write_text(json.dumps(values), encoding="utf-8")
dist.barrier()
os._exit(0)  # on a busy machine, freeing a gloo process group can deadlock with its threads
