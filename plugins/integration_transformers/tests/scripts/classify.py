"""Text classification as the framework's examples have it: nothing here knows of orch."""

import json
import os
import sys

import numpy as np
import torch
from transformers import (
    DistilBertConfig,
    DistilBertForSequenceClassification,
    EarlyStoppingCallback,
    HfArgumentParser,
    Trainer,
    TrainingArguments,
    set_seed,
)

WORDS = 50
KIND = os.environ.get("KIND")


class Reviews(torch.utils.data.Dataset):
    """Good if they have more words from the upper half."""

    def __init__(self, count, seed):
        draw = torch.Generator().manual_seed(seed)
        self.rows = []
        for _ in range(count):
            length = int(torch.randint(4, 12, (1,), generator=draw))
            words = torch.randint(1, WORDS, (length,), generator=draw)
            self.rows.append({"input_ids": words.tolist(), "labels": int((words > WORDS // 2).sum() * 2 > length)})

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class Streamed(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = list(rows)

    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        return iter(self.rows[info.id :: info.num_workers] if info else self.rows)


def collate(rows):
    longest = max(len(row["input_ids"]) for row in rows)
    padded = [row["input_ids"] + [0] * (longest - len(row["input_ids"])) for row in rows]
    ids = torch.tensor(padded)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": torch.tensor([r["labels"] for r in rows])}


def accuracy(predictions):
    return {"accuracy": float((np.argmax(predictions.predictions, axis=1) == predictions.label_ids).mean())}


(args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses(sys.argv[1:])
set_seed(args.seed)
config = DistilBertConfig(
    vocab_size=WORDS, dim=16, hidden_dim=32, n_layers=1, n_heads=2, max_position_embeddings=16, dropout=0.0,
    attention_dropout=0.0, seq_classif_dropout=0.0,
)  # fmt: skip
if KIND == "pretrained":
    model = DistilBertForSequenceClassification.from_pretrained(
        "distilbert/distilbert-base-uncased", dropout=0.0, attention_dropout=0.0, seq_classif_dropout=0.0
    )
else:
    model = DistilBertForSequenceClassification(config)
trainer = Trainer(
    model,
    args,
    data_collator=collate,
    train_dataset=Streamed(Reviews(90, seed=1)) if KIND == "stream" else Reviews(90, seed=1),
    eval_dataset=Reviews(37, seed=2),
    compute_metrics=accuracy,
    callbacks=[EarlyStoppingCallback(2)] if args.load_best_model_at_end else [],
)
trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
trainer.save_model()
if trainer.is_world_process_zero():
    with open(f"{args.output_dir}/log.json", "w") as file:
        json.dump({"log": trainer.state.log_history, "flos": trainer.state.total_flos}, file)
