"""A Trainer script with the usual opening, the time in its output folder, and a callback that saves."""

import json
import os
import time

import torch
from kill_points import reach
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels, label_smoothing=smoothing), "logits": logits}


class Saves(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            open(f"{folder}/started", "x").close()

    def on_step_end(self, args, state, control, **_):
        reach(f"step-{state.global_step}")
        control.should_training_stop |= state.global_step == int(os.environ.get("LAST", "-1"))

    def on_save(self, args, state, control, **others):
        if state.is_world_process_zero:
            reach(f"save-{state.global_step}")
            torch.save(others["model"].state_dict(), f"{args.output_dir}/step{state.global_step}.pt")


class Unsized:
    def __iter__(self):
        return ([*range(first, first + 8)] for first in range(0, 32, 8))


class WithSampler(Trainer):
    def get_train_dataloader(self):
        return torch.utils.data.DataLoader(data, batch_sampler=Unsized(), collate_fn=self.data_collator)


torch.manual_seed(0)
smoothing = 0.5 * (os.environ.get("ORCH_WORKER") == os.environ.get("DIFFERS", "nobody"))
folder = f"out/{time.time_ns()}"
data = [{"x": x, "labels": int(x.sum() > 0)} for x in torch.randn(32, 4)]
every = {"save_steps": 4, "logging_steps": 1, "eval_strategy": "steps", "eval_steps": 4}
args = TrainingArguments(
    folder, max_steps=12, learning_rate=0.1, save_total_limit=1, report_to="tensorboard", use_cpu=True, **every
)
last = get_last_checkpoint(folder) if os.path.isdir(folder) else None
if last is None and os.path.isdir(folder) and os.listdir(folder):
    raise ValueError("the output folder is in use")
kind = WithSampler if os.environ.get("UNSIZED") else Trainer
trainer = kind(Net(4, 2), args, train_dataset=data, eval_dataset=data, callbacks=[Saves()])
trainer.train(resume_from_checkpoint=last)
reach("end")
trainer.save_model(f"{folder}/final")
if trainer.is_world_process_zero():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (run,) = os.listdir(f"{folder}/runs")
    events = EventAccumulator(f"{folder}/runs/{run}").Reload()
    with open(f"{folder}/curves.json", "w") as file:
        json.dump(
            [[(one.step, one.value) for one in events.Scalars(tag)] for tag in ("train/loss", "eval/loss")],
            file,
            indent=1,
        )
