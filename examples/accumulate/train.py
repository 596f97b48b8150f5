"""A character model that counts steps, reads its own batches and accumulates gradients, as many GPT scripts do.

Two workers:                         orch run --workers 2 examples/accumulate/train.py
One process, and the same weights:   ORCH_SHARDS=2 python examples/accumulate/train.py
"""

import argparse
import math
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import orch_core as orch

CONTEXT, WIDTH = 32, 64
ROWS = 4  # in a micro-batch


def main() -> None:
    options = arguments()
    run = orch.init()
    text = torch.frombuffer(bytearray(options.text.read_bytes()), dtype=torch.uint8)
    model = Model().to(run.device)
    optimizer = torch.optim.AdamW(model.parameters())
    run.prepare(model, optimizer)

    for step in run.steps(options.steps, micro_batches=options.micro_batches):
        for index in step:  # this worker's share of the step
            x, y = get_batch(text, index, run.device)
            loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
            (loss / options.micro_batches).backward()
            run.log(loss=loss)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # of the whole step's gradient, on every worker
        for group in optimizer.param_groups:
            group["lr"] = options.lr * (0.55 + 0.45 * math.cos(math.pi * step.number / options.steps))
        optimizer.step()
        optimizer.zero_grad()
        if run.is_main and (step.number % 50 == 0 or step.is_last):
            print(f"step {step.number}: loss {step.means['loss']:.3f}")

    run.save(options.out, model.state_dict())


def get_batch(text: Tensor, index: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return micro-batch number `index`. It depends on nothing else, so any worker can read it, and read it again."""
    starts = torch.randint(len(text) - CONTEXT, (ROWS, 1), generator=torch.Generator().manual_seed(index))
    rows = text[starts + torch.arange(CONTEXT + 1)].long().to(device)
    return rows[:, :-1], rows[:, 1:]


class Model(nn.Module):
    """A causal transformer with one layer, which maps bytes to the logits of the next ones."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.position = nn.Embedding(256, WIDTH), nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        self.layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, batch_first=True, norm_first=True)
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, x: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, x.device)
        logits: Tensor = self.head(self.layer(self.embed(x) + self.position, mask, is_causal=True))
        return logits


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a character model with gradient accumulation.")
    parser.add_argument("--text", type=Path, default=Path(argparse.__file__), help="the file to learn from")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--micro-batches", type=int, default=8, help="in each step, over all workers")
    parser.add_argument("--lr", type=float, default=3e-3, help="the highest learning rate")
    parser.add_argument("--out", default="accumulate.pt", help="where the model is saved")
    return parser.parse_args()


if __name__ == "__main__":
    main()
