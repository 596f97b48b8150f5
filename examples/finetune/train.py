"""Fine-tune a Hugging Face language model that is sharded between the processes of each worker.

orch run --workers 2 --procs-per-worker 2 examples/finetune/train.py
"""

import argparse
import math
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

import orch_core as orch

IGNORED = -100  # the label of padding

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hugging Face Hub, or a folder")
parser.add_argument("--text", type=Path, help="paragraphs, separated by empty lines; default: Python's reference")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--batch-size", type=int, default=8)
parser.add_argument("--tokens", type=int, default=48, help="of each paragraph, at most")
parser.add_argument("--lr", type=float, default=1e-4)
parser.add_argument("--bf16", action="store_true", help="compute in bfloat16")
parser.add_argument("--save", type=Path, help="the file for the trained state dict")
args = parser.parse_args()

run = orch.init()

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
text = args.text.read_text() if args.text else "\n\n".join(topics.values())
paragraphs = [*dict.fromkeys(" ".join(part.split()) for part in text.split("\n\n") if len(part.split()) >= 10)]
held_out, training = paragraphs[:16], paragraphs[16:]


def collate(texts: list[str]) -> dict[str, torch.Tensor]:
    batch = tokenizer(texts, padding=True, truncation=True, max_length=args.tokens, return_tensors="pt")
    return {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, IGNORED)}


# Shard each transformer block, and then the rest. The embedding and the output layer share their weights, so they must
# be sharded together: here both belong to the rest.
model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
mesh = run.mesh()["dp"]
precision = MixedPrecisionPolicy(torch.bfloat16 if args.bf16 else None, reduce_dtype=torch.float32)
for block in [module for module in model.modules() if type(module).__name__ in model._no_split_modules]:
    fully_shard(block, mesh=mesh, mp_policy=precision)
fully_shard(model, mesh=mesh, mp_policy=precision)

optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
run.prepare(model, optimizer)


def loss_of(batch: dict[str, torch.Tensor]) -> torch.Tensor:
    run.weigh((batch["labels"][:, 1:] != IGNORED).sum())  # the loss is a mean over tokens, not over paragraphs
    loss: torch.Tensor = model(**batch, use_cache=False).loss
    return loss


def report(when: str) -> None:
    model.eval()
    evaluation = run.evaluate(held_out, batch_size=8, collate_fn=collate)
    with torch.no_grad():
        for batch in evaluation:  # on every process: a forward pass needs all of them
            run.log(held_out_loss=loss_of(batch))
    model.train()
    if run.is_main:
        print(f"perplexity {when}: {math.exp(evaluation.means['held_out_loss']):.1f}")


report("before")
for _ in run.epochs(steps=args.steps):
    for batch in run.loader(training, batch_size=args.batch_size, shuffle=True, collate_fn=collate):
        optimizer.zero_grad()
        loss_of(batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
report("after")

if args.save:
    run.save(args.save, model.state_dict())
