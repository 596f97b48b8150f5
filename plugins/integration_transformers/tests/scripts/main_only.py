"""An Accelerate loop that saves and logs only on the main process, in a folder that is named after the time."""

import os
import pickle
import shutil
import time
from datetime import datetime
from pathlib import Path

import torch
from accelerate import Accelerator
from kill_points import reach


def save(accelerator, model, path):
    if not accelerator.is_main_process:
        return
    torch.save({}, path)
    reach(os.path.basename(path))
    torch.save(model.state_dict(), path)


def main():
    folder = os.environ.get("FOLDER", f"out/{datetime.now():%Y%m%d%H%M%S%f}")
    target = float(Path("target.yaml").read_text()) if os.path.exists("target.yaml") else 0.0
    torch.manual_seed(0)
    accelerator, model, step, best = Accelerator(), torch.nn.Linear(4, 1), 0, float("inf")
    if accelerator.is_main_process:
        shutil.rmtree("out", ignore_errors=True)
        os.makedirs(folder)
        log = open(f"{folder}/loss.log", "w")  # noqa: SIM115 - the idiom under test
        log.write("step loss\n")
    accelerator.wait_for_everyone()
    if os.environ.get("BROKEN") and not os.environ["ORCH_WORKER"].endswith(".1"):
        time.sleep(float(os.environ["BROKEN"]))
        raise OSError("the hub does not answer")
    loader = torch.utils.data.DataLoader(torch.randn(40, 4), 8, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters(), 0.01), loader)
    assert not [name for name in os.listdir(folder) if name.startswith("checkpoint")], "it would resume from that"
    for epoch in range(3):
        losses = []
        for x in loader:
            reach(f"pass-{step}")
            loss = (model(x) - target).square().mean()
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            losses.append(loss.item())
            if os.environ.get("EDITS") and step == 2:
                os.system("echo 5 > target.yaml")  # as the user does for the next experiment
            reach(f"before-{step}")
            if accelerator.is_main_process:
                best = min(best, loss.item())
                log.write(f"{step} {loss.item()} {best}\n")
            if step % 4 == 0 and accelerator.is_main_process:
                for name in sorted(name for name in os.listdir(folder) if name.startswith("checkpoint"))[:-1]:
                    shutil.rmtree(f"{folder}/{name}")
                accelerator.save_state(f"{folder}/checkpoint-{step:02}")
                reach(f"saved-{step}")
            reach(f"after-{step}")
            if step == int(os.environ.get("LAST", "-1")):
                break
        accelerator.wait_for_everyone()
        save(accelerator, model, f"{folder}/epoch{epoch}.pt")
        accelerator.save(losses, f"{folder}/losses{epoch}.pt")
        if os.environ.get("DECAYS"):
            model.weight.data.mul_(0.5)
    save(accelerator, model, f"{folder}/final.pt")
    accelerator.end_training()


assert pickle.loads(pickle.dumps([open, os.listdir])) == [open, os.listdir], "data sets hash their functions"
main()
