"""A project that is edited in the middle of its job, by a worker that then kills itself."""

from pathlib import Path

#: With EDITS set, the first worker that gets here breaks the script and changes the loss. If its agent watches the
#: files, the worker waits until that has reported the edit.
EDIT = """
import os, pathlib, signal, time

def edit_and_die(is_due):
    project = pathlib.Path(__file__).parent
    if not is_due or not os.environ.get("EDITS") or (project / "edited").exists():
        return
    (project / "edited").touch()
    (project / "train.py").write_text("half finished (")
    (project / "beside.py").write_text("def loss(output): return output.abs().mean()")
    folder = pathlib.Path(os.environ["ORCH_JOB_FOLDER"])
    while "@" not in folder.name and "code-changed" not in (folder / "events.jsonl").read_text():
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)
"""

SCRIPT = f"""
import torch
import orch_core as orch
import beside
{EDIT}
run = orch.init()
dataset = torch.utils.data.TensorDataset(torch.randn(80, 4))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.prepare(model, optimizer)
for epoch in run.epochs(steps=12):
    for (x,) in run.loader(dataset, batch_size=4):
        optimizer.zero_grad()
        beside.loss(model(x)).backward()
        optimizer.step()
        edit_and_die(run.step == 7)
"""


def write_project(folder: Path, script: str = SCRIPT) -> Path:
    """Write the script and the module with its loss into `folder`, and return the script's path."""
    folder.mkdir(exist_ok=True)
    (folder / "beside.py").write_text("def loss(output): return output.square().mean()")
    (folder / "train.py").write_text(script)
    return folder / "train.py"
