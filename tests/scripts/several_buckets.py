"""A model of more than 25 MiB, whose batches a test can repeat without orch."""

import torch
from torch import nn

STEPS, SHARDS, SAMPLES = 4, 5, 2  # samples in a shard
LEARNING_RATE = 0.05


def model_and_data() -> tuple[nn.Module, torch.Tensor, torch.Tensor]:
    with torch.random.fork_rng():
        torch.manual_seed(3)
        model = nn.Sequential(nn.Linear(1800, 1900), nn.Tanh(), nn.Linear(1900, 1800))
        inputs, targets = torch.randn(2, STEPS * SHARDS * SAMPLES, 1800)
    return model, inputs, targets


if __name__ == "__main__":
    import orch_core as orch

    run = orch.init()
    model, inputs, targets = model_and_data()
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    run.prepare(model, optimizer)
    dataset = torch.utils.data.TensorDataset(inputs, targets)
    for _ in run.epochs(1):
        for x, y in run.loader(dataset, batch_size=SHARDS * SAMPLES, shuffle=False):
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
    run.save("model.pt", model.state_dict())
