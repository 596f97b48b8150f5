"""A script that holds, prints and raises every secret it is given, under orch's own API or under Accelerate.

Its arguments are the API, a secret, and a URL with a login. It fails after its training if the file `fail` exists.
"""

import base64
import hashlib
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote, urlsplit

import torch

import orch_core as orch
from orch_testing.gate import Gate

EPOCHS = 50
NAMES = ("DECLARED", "WEAK", "FROM_TOML", "HF_TOKEN", "WANDB_API_KEY", "MLFLOW_TRACKING_URI", "DATABASE", "MY_TOKEN")
api, argument, url = sys.argv[1:]
Path("settings.yaml").read_text()


def everything():
    """Return the secrets in the forms in which scripts hold them."""
    token = os.environ["DECLARED"]
    return {
        "values": [os.environ[name] for name in NAMES],
        "arguments": (argument, url, urlsplit(url).password),
        "headers": {"Authorization": f"Bearer {token}"},
        token: {token.encode() + b"\xff", quote(token, safe=""), base64.b64encode(token.encode()).decode()},
        "ordinary": ["hush_loss", "<secret:DECLARED>", "true"],
    }


class Client:
    def __init__(self):
        self.session = None

    def state_dict(self):
        return {"session": self.session}

    def load_state_dict(self, state):
        self.session = state["session"]


torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.utils.data.TensorDataset(torch.randn(16, 4), torch.randn(16, 1))
gate = Gate.from_environment(EPOCHS)
kept, attributes, client, variable, of_main = {}, SimpleNamespace(value=None), Client(), None, None
print("has", hashlib.sha256(repr([argument, url, *map(os.getenv, NAMES)]).encode()).hexdigest())
print(everything(), sys.argv, os.environ["https_proxy"], os.environ["OTEL_EXPORTER_OTLP_HEADERS"])


def hold():
    """Set values only once, so that a replacement or a resumed job gets them from orch."""
    kept.update(everything())
    attributes.value, client.session = everything(), everything()
    optimizer.param_groups[0]["note"] = os.environ["DECLARED"]
    return everything()


if api == "own":
    run = orch.init()
    run.prepare(model, optimizer)
    run.keep("variable", kept=kept, attributes=attributes, client=client)
    loader = run.loader(data, batch_size=8)
    for epoch in run.epochs(EPOCHS):
        if epoch:
            assert run.once(everything) == everything()
        for x, y in loader:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        run.log({f"accuracy on {url}": 1.0})
        variable = variable if epoch else hold()
        gate.wait(epoch)
else:
    from accelerate import Accelerator
    from accelerate.utils import broadcast_object_list

    accelerator = Accelerator()
    broadcast_object_list([everything()])
    model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(data, batch_size=8))
    for epoch in range(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            accelerator.backward(torch.nn.functional.mse_loss(model(x), y))
            optimizer.step()
        variable = variable if epoch else hold()
        if accelerator.is_main_process and not epoch:
            of_main = everything()
        gate.wait(epoch)
    assert of_main == everything() or not accelerator.is_main_process

assert [kept, attributes.value, client.session, variable] == [everything()] * 4
assert optimizer.param_groups[0]["note"] == os.environ["DECLARED"]
print("the state is right")
if os.path.exists("fail"):
    raise RuntimeError(f"the upload has failed: {os.environ['DECLARED']} {everything()}")
