"""A model that trains for 15 steps. With the argument "tables", its two embeddings are tables on parameter servers.

With STOP_AT, the script stops at that step.

Commit f455c589 wrote the folders beside this script. Each is the ORCH_HOME of one of these jobs, which also had
``--job old --workers 2 --min-workers 2 --shards 2 --seed 7``::

    tables   STOP_AT=7 orch run --coordinators 1 --sync paramserver --sync-opt servers=2 train.py tables
    by-hand  orch coordinator train.py dense, and twice STOP_AT=7 orch worker

`page-rules` has two rules, which `orch dashboard` of the first job stored after a POST to /api/v1/alerts/rules.
`expected.json` has the losses of an undisturbed job for each argument, and the sum of each tensor in that release's
export of the tables' checkpoint. The jobs' tokens and TLS credentials were replaced, and the processes' own logs were
left out, as was the first job's Raft log.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch
import orch_sync_paramserver as servers


class Model(nn.Module):
    def __init__(self, *, has_tables):
        super().__init__()
        self.users = servers.Embedding(40, 4, optimizer="adagrad") if has_tables else nn.Embedding(40, 4)
        self.items = servers.EmbeddingBag(90, 4, optimizer="adam") if has_tables else nn.EmbeddingBag(90, 4)
        self.head = nn.Linear(8, 1)

    def forward(self, users, items):
        return self.head(torch.cat([self.users(users), self.items(items)], dim=1)).squeeze(1)


run = orch.init()
data = TensorDataset(torch.randint(40, (80,)), torch.randint(90, (80, 3)), torch.randn(80))
model = Model(has_tables=sys.argv[1] == "tables")
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
run.prepare(model, optimizer)
for _ in run.epochs(3):
    for users, items, targets in run.loader(data, batch_size=16, shuffle=True):
        loss = nn.functional.mse_loss(model(users, items), targets)
        loss.backward()
        run.log(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        if run.step + 1 == int(os.environ.get("STOP_AT", "0")):
            run.stop()
