"""A Trainer with state that nobody has named: a callback's counter, a total in the trainer, and a teacher.

The labels are padded, so under torchrun the loss is a mean over the tokens of all processes.
"""

import copy
import json
import os
from pathlib import Path

os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the fork server imports nothing after this line

import torch

from tests.support.frameworks import die_at


def main():
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

    class Follows(TrainerCallback):
        def __init__(self):
            self.steps, self.epochs = 0, []

        def on_epoch_begin(self, args, state, control, **_):
            self.epochs.append(state.global_step)

        def on_step_end(self, args, state, control, **_):
            self.steps += 1
            for own, other in zip(trainer.teacher.parameters(), model.parameters(), strict=True):
                own.data.lerp_(other.data, 1 / (1 + self.steps))
            die_at(state.global_step)

    class Counts(Trainer):
        calls = 0

        def compute_loss(self, model, inputs, *args, **options):
            self.calls += model.training
            return super().compute_loss(model, inputs, *args, **options)

    def texts(count):
        ids, mask = torch.randint(1, 20, (count, 8)), torch.arange(8) < torch.randint(3, 9, (count, 1))
        return [{"input_ids": row, "labels": row.masked_fill(~kept, -100)} for row, kept in zip(ids, mask, strict=True)]

    torch.manual_seed(3)
    dropout = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=1, **dropout))
    args = TrainingArguments(
        "out", per_device_train_batch_size=4, gradient_accumulation_steps=2, max_steps=16, learning_rate=0.3,
        optim="sgd", logging_steps=4, save_steps=4, report_to="none", disable_tqdm=True, use_cpu=True,
        ddp_backend="gloo" if "WORLD_SIZE" in os.environ else None,
    )  # fmt: skip
    callback = Follows()
    trainer = Counts(model, args, train_dataset=texts(52), callbacks=[callback])
    trainer.teacher = copy.deepcopy(model)
    trainer.train()
    if trainer.is_world_process_zero():
        clocked = ("_runtime", "_per_second", "total_flos")
        log = [{key: one for key, one in row.items() if not key.endswith(clocked)} for row in trainer.state.log_history]
        weights = [one.flatten().tolist() for one in (*model.parameters(), *trainer.teacher.parameters())]
        files = sorted(path.name for path in Path("out").iterdir())
        Path("result.json").write_text(json.dumps([log, vars(callback), trainer.calls, files, weights]))


main()
