"""A loop whose gradient in step 4 depends a little on the shards: always, or only at a tie of its unscaled weights."""

import sys

import torch

import orch_core as orch

run = orch.init()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
run.prepare(model, optimizer)
rows = torch.tensor([0.5, 0.5, 1.5, 1.5, 1, 1, 1, 1] * 10)[:, None]  # every other batch has unequal shards

for _ in run.epochs(1):
    for batch in run.batches(torch.utils.data.TensorDataset(rows), batch_size=4, shuffle=False):
        for (x,) in batch:
            loss = model(x).mean()
            if run.step == 3 and sys.argv[1] == "tie":
                rounding = 1e-7 * (len(x) - 3)  # has the other sign in a shard, on every machine
                loss = loss + 0.01 * torch.relu(loss - 0.625 + rounding)
            elif run.step == 3:
                loss = loss + 0.005 * len(x) * (loss - loss.detach())
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
