"""A small language model and a loop of its own, as the framework's examples have it: nothing here knows of orch."""

import argparse
import json
import math
import os

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel, get_scheduler

WORDS, LENGTH = 40, 16


def make_rows(count, seed):
    """Arithmetic progressions of different length, padded."""
    draw = torch.Generator().manual_seed(seed)
    rows = []
    for _ in range(count):
        first, by = int(torch.randint(0, WORDS, (1,), generator=draw)), int(torch.randint(1, 3, (1,), generator=draw))
        known = int(torch.randint(4, LENGTH + 1, (1,), generator=draw))
        ids = torch.tensor([(first + by * index) % WORDS for index in range(LENGTH)])
        mask = torch.arange(LENGTH) < known
        rows.append({"input_ids": ids * mask, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)})
    return rows


class Streamed(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = list(rows)

    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        return iter(self.rows[info.id :: info.num_workers] if info else self.rows)


def parse_args():
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", required=True)
    parser.add_argument("--num_train_epochs", type=int, default=3)
    parser.add_argument("--max_train_steps", type=int)
    parser.add_argument("--gradient_accumulation_steps", type=int, default=1)
    parser.add_argument("--lr_scheduler_type", default="linear")
    parser.add_argument("--checkpointing_steps")
    parser.add_argument("--resume_from_checkpoint")
    parser.add_argument("--streaming", action="store_true")
    return parser.parse_args()


def main():
    args = parse_args()
    accelerator = Accelerator(gradient_accumulation_steps=args.gradient_accumulation_steps, cpu=True)
    set_seed(42)
    if accelerator.is_main_process:
        os.makedirs(args.output_dir, exist_ok=True)
    accelerator.wait_for_everyone()
    with accelerator.main_process_first():
        train_dataset, eval_dataset = make_rows(90, seed=1), make_rows(21, seed=2)
    config = GPT2Config(
        vocab_size=WORDS, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0,
        resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0,
    )  # fmt: skip
    model = GPT2LMHeadModel(config)
    train_dataloader = DataLoader(train_dataset, shuffle=True, batch_size=8)
    eval_dataloader = DataLoader(eval_dataset, batch_size=8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    steps_per_epoch = math.ceil(len(train_dataloader) / args.gradient_accumulation_steps)
    if args.streaming:
        train_dataloader = DataLoader(Streamed(train_dataset), batch_size=8)
    if args.max_train_steps is None:
        args.max_train_steps = args.num_train_epochs * steps_per_epoch
    lr_scheduler = get_scheduler(
        args.lr_scheduler_type, optimizer, num_warmup_steps=5, num_training_steps=args.max_train_steps
    )
    model, optimizer, train_dataloader, eval_dataloader, lr_scheduler = accelerator.prepare(
        model, optimizer, train_dataloader, eval_dataloader, lr_scheduler
    )
    args.num_train_epochs = math.ceil(args.max_train_steps / steps_per_epoch)
    completed_steps = starting_epoch = 0
    if args.resume_from_checkpoint:
        accelerator.load_state(args.resume_from_checkpoint)
        starting_epoch = int(args.resume_from_checkpoint.rpartition("_")[2]) + 1
        completed_steps = starting_epoch * steps_per_epoch

    def log(**values):
        if accelerator.is_main_process:
            with open(f"{args.output_dir}/log.jsonl", "a") as file:
                file.write(json.dumps(values) + "\n")

    for epoch in range(starting_epoch, args.num_train_epochs):
        model.train()
        for step, batch in enumerate(train_dataloader):
            with accelerator.accumulate(model):
                outputs = model(**batch)
                loss = outputs.loss
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                lr_scheduler.step()
                optimizer.zero_grad()
            log(epoch=epoch, step=step, loss=loss.item(), rate=lr_scheduler.get_last_lr()[0])
            if accelerator.sync_gradients:
                completed_steps += 1
            if completed_steps >= args.max_train_steps:
                break

        model.eval()
        losses = []
        for step, batch in enumerate(eval_dataloader):
            with torch.no_grad():
                outputs = model(**batch)
            losses.append(accelerator.gather_for_metrics(outputs.loss.repeat(8)))
        perplexity = math.exp(torch.mean(torch.cat(losses)))
        accelerator.print(f"epoch {epoch}: perplexity: {perplexity}")
        log(epoch=epoch, perplexity=perplexity, completed_steps=completed_steps)
        if args.checkpointing_steps == "epoch":
            accelerator.save_state(f"{args.output_dir}/epoch_{epoch}")

    accelerator.end_training()
    accelerator.wait_for_everyone()
    unwrapped_model = accelerator.unwrap_model(model)
    unwrapped_model.save_pretrained(
        args.output_dir, is_main_process=accelerator.is_main_process, save_function=accelerator.save
    )


if __name__ == "__main__":
    main()
