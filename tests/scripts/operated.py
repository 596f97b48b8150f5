"""A partly frozen model whose pace and faults a test controls through files; see `tests.support.operated_job`.

The argument is the factor of the loss, or a schedule of factors such as `1@0,0.5@14`. $KIND selects the loop:
`trainer`, `sharded`, `scored` (it logs `val_loss` after every fifth step), or an ordinary one.
"""

import errno
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

import orch_core as orch
from orch_checkpoint_local.store import LocalStore
from orch_runtime.worker.checkpoint import save_schedule
from orch_testing.gate import Gate

KIND, SLOT = os.environ.get("KIND", ""), os.environ.get("ORCH_WORKER", "").partition(".")[0]
EPOCHS = int(os.environ.get("EPOCHS", "4"))  # of 12 steps
GAINS = [(int(word.partition("@")[2] or 0), float(word.partition("@")[0])) for word in sys.argv[1].split(",")]


def is_ordered(fault, step):
    """Consume the order `FAULT-SLOT-STEP`, once this worker has reached that step."""
    for order in Path("orders").glob(f"{fault}-{SLOT}-*"):
        if step >= int(order.name.rpartition("-")[2]):
            with suppress(FileNotFoundError):  # another process of this worker has taken it
                order.unlink()
                return True
    return False


def goal():
    return int(Path("orders/goal").read_text())


def loss_of(outputs, targets, step):
    if is_ordered("raise", step) or Path(f"orders/too-large-{len(targets)}").exists():
        raise ValueError("an error of the script")
    return nn.functional.mse_loss(outputs, targets) * [gain for since, gain in GAINS if since <= step][-1]


def after_step(step):
    weight = layers[2].weight.data.to_local() if KIND == "sharded" else layers[2].weight.data
    for fault, where, change in (("flip", (0, 0), 0.25), ("spike", (0, 0), 1e6), ("shift", ..., 0.25)):
        if is_ordered(fault, step):
            weight[where] += change
    if is_ordered("frozen", step):  # with parameter servers, a trained weight would be overwritten
        layers[0].weight.data[0, 0] += 0.25
    if is_ordered("die", step):
        os.kill(os.getpid(), signal.SIGKILL)
    with suppress(FileNotFoundError):
        time.sleep(0.02 * (step < min(48, goal())))
        Gate(12 * EPOCHS, lambda: step < goal(), pause_s=0.3).wait(step)


def put(store, key, data, put=LocalStore.put):
    if Path("orders/store-fails").exists():
        raise OSError(errno.EIO, "Input/output error")
    if Path("orders/store-is-slow").exists() and key.endswith("safetensors"):
        time.sleep(0.3)
    put(store, key, data)


def train_in_a_loop():
    if KIND == "sharded":
        from torch.distributed.fsdp import fully_shard

        fully_shard(layers, mesh=run.mesh()["dp"])
    optimizer = torch.optim.AdamW(layers.parameters(), lr=0.003)
    run.prepare(layers, optimizer)
    loader = run.loader(torch.utils.data.TensorDataset(inputs, inputs[:, :4].tanh()), batch_size=24, shuffle=True)
    for _ in run.epochs(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            loss_of(layers(x), y, run.step).backward()
            optimizer.step()
            if KIND == "scored" and (run.step + 1) % 5 == 0:
                run.log(val_loss=abs(run.step + 1 - 20), bias=layers[2].bias[0].item())
            after_step(run.step)


def train_with_the_trainer():
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, x, labels):
            return {"loss": loss_of(self.layers(x), labels, trainer.state.global_step)}

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step - 1)

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True, "use_cpu": True}
    args = transformers.TrainingArguments("out", per_device_train_batch_size=24, num_train_epochs=EPOCHS, **quiet)
    rows = [{"x": x, "labels": x[:4].tanh()} for x in inputs]
    trainer = transformers.Trainer(Model(), args, train_dataset=rows, callbacks=[Faults()])
    trainer.train()


LocalStore.put, save_schedule.MAKE_UP_S = put, 1.0
run = None if KIND == "trainer" else orch.init()
torch.manual_seed(0)
inputs = torch.randn(288, 16)
layers = nn.Sequential(nn.Linear(16, 64).requires_grad_(False), nn.Tanh(), nn.Linear(64, 4))
train_with_the_trainer() if KIND == "trainer" else train_in_a_loop()
