"""A notebook in a real Jupyter kernel."""

import ast
import asyncio
import os
import signal
import sys

import pytest
from jupyter_client import KernelManager
from jupyter_client.kernelspec import KernelSpec
from jupyter_core.utils import ensure_event_loop

import orch_jobs
from orch_testing.live import members
from orch_testing.polling import hang_limit, wait_until

HANG_S = hang_limit(100)
IMPORTS = """
import torch
from torch import nn
import orch_core as orch
import orch_jobs
from orch_testing.gate import Gate

def bits(model):
    return [one.tolist() for one in model.parameters()]
"""
MODEL = """
class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))
"""
DATA = "data = torch.utils.data.TensorDataset(torch.rand(32, 4))"
TRAIN = """
def train():
    run, gate = orch.init(), Gate.from_environment(200)
    model = Net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    run.prepare(model, optimizer)
    for epoch in run.epochs(steps=200):
        for (x,) in run.loader(data, batch_size=8, shuffle=True):
            optimizer.zero_grad()
            (model(x) - x[:, :1]).square().mean().backward()
            optimizer.step()
            gate.wait(run.step - 1)
    return model
"""
SET_UP = """
run = orch.init()
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
LOOP = """
run.prepare(model, optimizer)
for epoch in run.epochs(2, loss_per_shard=True):  # no trial can repeat a loop at the top of a cell
    for batch in run.batches(data, batch_size=8):
        for (x,) in batch:
            model(x).square().mean().backward()
            assert orch.init() is run
            if interrupts:
                raise KeyboardInterrupt
        optimizer.step()
        optimizer.zero_grad()
"""


class CellFailed(Exception):
    """The error of a cell, with its traceback."""


class Notebook:
    """The client of a kernel that runs in the working directory."""

    def __init__(self, folder):
        self._manager = KernelManager(transport="ipc", ip=str(folder / "k"), connection_file=str(folder / "k.json"))
        self._manager._kernel_spec = KernelSpec(argv=[sys.executable, "-m", "ipykernel", "-f", "{connection_file}"])
        variables = {"IPYTHONDIR": str(folder), "ORCH_SEED": "7", "ORCH_SHARDS": "2"}
        self._manager.start_kernel(env=os.environ | variables)
        self._client = self._manager.client()
        self._client.start_channels()

    def run(self, text, value="None"):
        """Run a cell, and return the literal to which the expression `value` then evaluates."""
        reply = self._client.execute(text, user_expressions={"v": f"repr({value})"}, reply=True, timeout=HANG_S)
        content = reply["content"]
        if (outcome := content.get("user_expressions", {}).get("v", content))["status"] != "ok":
            raise CellFailed("\n".join(outcome["traceback"]))
        return ast.literal_eval(ast.literal_eval(outcome["data"]["text/plain"]))

    def await_kernel(self, *, restarts=False):
        if restarts:
            self._manager.restart_kernel()
        self._client.wait_for_ready(HANG_S)

    def close(self):
        self._client.stop_channels()
        self._manager.shutdown_kernel(now=True)
        ensure_event_loop().close()  # of the client's blocking calls
        asyncio.set_event_loop(None)


@pytest.fixture
def notebook(project, tmp_path_factory):
    opened = Notebook(tmp_path_factory.mktemp("k"))
    try:
        opened.await_kernel()
        opened.run(IMPORTS + MODEL + DATA)
        yield opened
    finally:
        opened.close()


@pytest.mark.live
@pytest.mark.proves("jobs")
def test_a_function_from_an_edited_cell_survives_a_kill_and_a_restart_of_the_kernel(notebook, project):
    before_edit = notebook.run(TRAIN.replace("RATE", "0.5"), "bits(train())")
    notebook.run(TRAIN.replace("RATE", "0.01"))
    undisturbed = notebook.run("model = train()", "bits(model)")
    assert undisturbed != before_edit

    with pytest.raises(CellFailed, match="the source of timed"):
        notebook.run("%%time\ndef timed(): pass\norch_jobs.launch(timed)")
    notebook.run("orch_jobs.launch(train, job='cells', workers=2, env={'GATE': 'open', 'CRAWL_AT': 3})")
    with orch_jobs.attach("cells") as job:
        notebook.await_kernel(restarts=True)
        wait_until(lambda: job.done() or len(job.curves()) >= 2, job.logs, interval_s=0.1)
        [main] = (one for one in members(job.status()) if one["id"] == "w0.1")
        os.kill(main["pid"], signal.SIGKILL)
        (project / "open").touch()
        notebook.run(IMPORTS + MODEL)
        assert notebook.run("model = orch_jobs.attach('cells').result()", "bits(model)") == undisturbed
        assert job.wait().failures == 1


@pytest.mark.slow
def test_a_cell_with_init_can_run_again(notebook):
    notebook.run("interrupts = False")
    first = notebook.run(SET_UP + LOOP, "bits(model)")
    notebook.run("import gc, weakref\nearlier = weakref.ref(model)")
    assert notebook.run(SET_UP + LOOP, "bits(model)") == first
    assert notebook.run("gc.collect()", "earlier() is None"), "the earlier model is freed"

    notebook.run(SET_UP + "run.prepare(nn.Linear(1, 1))\nrun.keep(notes=[])")
    notebook.run(SET_UP + "run.keep(notes=[])")
    assert notebook.run("def helper(): return orch.init()", "helper() is run")
    notebook.run("interrupts = True")
    with pytest.raises(CellFailed, match="KeyboardInterrupt"):
        notebook.run(LOOP)
    assert notebook.run("interrupts = False\nmodel.zero_grad()\nrun = orch.init()" + LOOP, "bits(model)") == first
