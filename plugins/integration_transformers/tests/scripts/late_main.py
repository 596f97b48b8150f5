"""A Trainer that evaluates at its last step and once more afterwards. A new main worker joins only after that step."""

import os
import time
from pathlib import Path

import torch
from kill_points import reach
from transformers import Trainer, TrainerCallback, TrainingArguments

from orch_testing.polling import wait_until


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}


class Tracker(TrainerCallback):
    __module__ = "transformers"  # orch treats the class as a library's

    def on_log(self, args, state, control, logs, **_):
        if getattr(args, "should_" + "save") and "eval_loss" in logs:  # a test that the job does not pause for
            with open("evaluations.log", "a") as file:
                print(state.global_step, file=file)

    def on_step_end(self, args, state, control, **_):
        if os.environ["ORCH_WORKER"] == "w1.1":  # orch does not watch the files of a shell
            os.system(f"echo {time.time()} > step-{state.global_step}")
        reach(f"step-{state.global_step}")


class Rows(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if "ROWS" in os.environ:
            with open("rows.log", "a") as file:
                print(state.global_step, file=file)


if os.environ["ORCH_WORKER"] == "w0.2":
    wait_until(Path("step-8").exists, "the last step")
torch.manual_seed(0)
data = [{"x": x, "labels": int(x.sum() > 0)} for x in torch.randn(32, 4)]
options = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "no", "report_to": "none", "use_cpu": True}
args = TrainingArguments("out", max_steps=8, per_device_train_batch_size=4, **options)
trainer = Trainer(Net(4, 2), args, train_dataset=data, eval_dataset=data, callbacks=[Rows(), Tracker()])
trainer.save_metrics("train", trainer.train().metrics)
trainer.evaluate()
if "SECOND_TRAINING" in os.environ:
    Trainer(Net(4, 2), args, train_dataset=data, eval_dataset=data).train()
