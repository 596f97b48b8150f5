"""A Trainer whose first passes take as long as those of a large model. The argument is their duration in seconds."""

import sys
import time

import torch
from transformers import Trainer, TrainingArguments


class Slow(torch.nn.Linear):
    def forward(self, x):
        if trainer.state.global_step == 0 and trainer.is_world_process_zero():
            time.sleep(float(sys.argv[1]))
        return {"loss": super().forward(x).square().mean()}


args = TrainingArguments("out", per_device_train_batch_size=4, max_steps=2, save_strategy="no", report_to="none")
trainer = Trainer(Slow(2, 1), args, train_dataset=[{"x": torch.full((2,), i / 16)} for i in range(16)])
trainer.train()
