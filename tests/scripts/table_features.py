"""A model whose features share one EmbeddingCollection, and whose rows take a setting from the optimizer."""

import torch
import torch._dynamo  # optimizers import it, slowly; here the fork server does that once for all workers

import orch_core as orch
from orch_sync_paramserver import EmbeddingCollection, Feature

FEATURES = {"user": 300, "item": Feature(40, init=0.1, padding_idx=0), "history": Feature("item", mode="mean")}
WIDTH = 4
BATCH = 24
EPOCHS = 2
SAMPLES = torch.randint(1200, (240, 5), generator=torch.Generator().manual_seed(1))


def inputs_of(batch):
    lengths = batch[:, 0] % 4
    history = (batch[:, 2:] % 40)[torch.arange(3) < lengths[:, None]]
    return {"user": batch[:, 0] % 300, "item": batch[:, 1] % 40, "history": (history, lengths.cumsum(0) - lengths)}


def loss_of(rows):
    return (((rows["user"] + rows["history"]) * rows["item"]).sum(1) - 1).square().mean()


def make_layer():
    return EmbeddingCollection(FEATURES, WIDTH, optimizer="adagrad", initial_accumulator_value=0.1)


def train(run, layer, **settings):
    optimizer = torch.optim.Adagrad(layer.parameters(), lr=0.1, initial_accumulator_value=0.1, **settings)
    run.prepare(layer, optimizer)
    for _ in run.epochs(EPOCHS):
        for batch in run.loader(SAMPLES, batch_size=BATCH):
            optimizer.zero_grad()
            loss_of(layer(inputs_of(batch))).backward()
            optimizer.step()


def main():
    run = orch.init()
    layer = make_layer()
    train(run, layer, lr_decay=0.1)


if __name__ == "__main__":
    main()
