"""A Trainer script with a library's callback that deletes its log at the start, and reads the history's last entry."""

import os

import torch
from kill_points import reach
from transformers import Trainer, TrainerCallback, TrainingArguments


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}


class Log(TrainerCallback):
    __module__ = "transformers"  # orch treats the class as a library's

    def on_init_end(self, args, state, control, **_):
        if args.should_save and os.path.exists("out/loss.log"):
            os.remove("out/loss.log")

    def on_log(self, args, state, control, logs, **_):
        if getattr(args, "should_" + "save") and "loss" in logs:  # a test that the job does not pause for
            with open("out/loss.log", "a") as file:
                print(state.global_step, state.epoch, state.log_history[-1]["loss"], file=file)

    def on_step_end(self, args, state, control, **_):
        reach(f"step-{state.global_step}")


torch.manual_seed(0)
data = [{"x": x, "labels": int(x.sum() > 0)} for x in torch.randn(32, 4)]
args = TrainingArguments("out", max_steps=8, logging_steps=1, save_strategy="no", report_to="none", use_cpu=True)
Trainer(Net(4, 2), args, train_dataset=data, callbacks=[Log()]).train()
