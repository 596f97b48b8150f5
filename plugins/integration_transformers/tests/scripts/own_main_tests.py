"""An Accelerate loop whose saves are behind tests for the main process that do not ask the framework at that place."""

import os

import torch
from accelerate import Accelerator
from kill_points import reach


def is_first():
    return int(os.environ.get("RANK", "0")) == 0


def export(model, path):
    if not is_first():
        return
    torch.save(model.state_dict(), path)


def report(is_main, path):
    if is_main:
        torch.save([], path)


def main():
    torch.manual_seed(0)
    accelerator, model, step = Accelerator(), torch.nn.Linear(4, 1), 0
    is_main, rank = accelerator.is_main_process, int(os.environ.get("RANK", "0"))
    os.makedirs("out", exist_ok=True)
    loader = torch.utils.data.DataLoader(torch.randn(16, 4), 8)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    evaluate = torch.compile(lambda x: model(x).sum(), backend="eager", fullgraph=True)
    if is_main:
        log = open("out/epochs.log", "w")  # noqa: SIM115 - the idiom under test

    def log_epoch(epoch):
        if is_main:
            print(epoch, step, optimizer.param_groups[0]["lr"], file=log, flush=True)

    for epoch in range(3):
        for x in loader:
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            reach(f"step-{step}")
        with torch.no_grad():
            score = (model(torch.ones(4)) + evaluate(torch.ones(4))).item()
        if is_main:
            torch.save(model.state_dict(), f"out/epoch{epoch}.pt")
        if rank == 0:
            with open("out/scores.log", "a") as file:
                print(epoch, score, file=file)
            reach(f"row-{epoch}")
        export(model, f"out/export{epoch}.pt")
        if is_first():
            accelerator.save_state(f"out/state{epoch}")
        log_epoch(epoch)
        optimizer.param_groups[0]["lr"] /= 2
        if os.environ.get("REPORTS"):
            report(is_main, f"out/report{epoch}.pt")
            for _ in range(70):
                if is_main:
                    os.stat("out")


main()
