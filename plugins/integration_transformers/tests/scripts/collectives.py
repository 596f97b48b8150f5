"""An Accelerate loop that combines values across its ranks, in the way that its argument names."""

import os
import sys

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import broadcast, gather_object
from torch.distributed import is_initialized
from torch.utils.data import DataLoader

FORM = sys.argv[1]

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
masks = (torch.arange(9) <= torch.arange(24)[:, None] % 7).float()
model = torch.nn.Linear(9, 9)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loaders = DataLoader(masks, 4, shuffle=FORM == "doubtful"), DataLoader(masks, 4)
model, optimizer, loader, held_out = accelerator.prepare(model, optimizer, *loaders)
if FORM == "doubtful":
    assert (len(loader), len(held_out)) == (3, 6), "a worker trains one rank's batches, but evaluates all"
tokens = torch.zeros(())
seen = []
for _ in range(2):
    for mask in loader:
        count = mask.sum().long()
        tokens += count
        errors = (model(mask) * mask).square()
        mean = errors.detach().mean()
        early_mean = accelerator.gather(mean.repeat(4)).mean()
        early_total = accelerator.reduce(count, "mean" if FORM == "logged" else "sum")
        loss = errors.sum()
        if FORM == "always wrong":
            loss = loss * accelerator.num_processes / early_total
        elif FORM == "wrong if ranks differ":
            loss = loss / early_mean
        elif FORM == "guarded" and is_initialized():
            negatives = [torch.empty_like(mask) for _ in range(dist.get_world_size())]
            dist.all_gather(negatives, mask)
            loss = loss + (errors @ torch.cat(negatives).T).mean()
        elif FORM == "untestable" and is_initialized():
            dist.all_gather_object([None, None], loss.item())
        elif FORM == "objects":
            loss = loss / max(gather_object([count.item()]))  # which repeating the own value does not change
        elif FORM == "broadcast":
            loss = loss / broadcast(mean.clone())
        loss = loss * broadcast(torch.ones(()))  # all ranks have the same value
        guarded_mean = mean.clone()
        if dist.is_initialized():
            dist.all_reduce(guarded_mean, op=dist.ReduceOp.SUM)
            guarded_mean /= dist.get_world_size()
        accelerator.backward(loss)
        per_rank = accelerator.reduce(tokens, "mean")
        for parameter in model.parameters():
            parameter.grad /= per_rank
        optimizer.step()
        optimizer.zero_grad()
        seen += [early_mean, early_total, per_rank, accelerator.gather(tokens).sum(), accelerator.gather(count)]
        seen += [accelerator.reduce(mean, "sum"), accelerator.gather(mean.repeat(2)), accelerator.reduce(count, "max")]
        seen += [accelerator.gather(mask), accelerator.gather_for_metrics(mask.sum(1)), guarded_mean]
        seen.append(broadcast(mean.clone(), from_process=1))
        if FORM == "doubtful":
            accelerator.reduce(count + 1, "sum")
            gather_object([os.getpid()])
    with torch.no_grad():
        seen.append(torch.cat([accelerator.gather_for_metrics(model(mask)) for mask in held_out]))
if accelerator.is_main_process:
    torch.save({"seen": seen, "weights": [*model.parameters()]}, "result.pt")
accelerator.end_training()
