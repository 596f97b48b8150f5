"""A short training with the framework in the first argument, which then lists the callables of all loaded libraries."""

import functools
import json
import os
import sys
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

import torch
from torch.utils.data import DataLoader

import orch_core as orch
from orch_runtime import patch_registry

SKIPPED = ("orch_", "tests", "__main__", "__mp_main__", "ctypes.wintypes")  # pointer types name their first user
DATA = [{"x": torch.ones(2)} for _ in range(8)]


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).mean()}


def own_loop(model, optimizer):
    run = orch.init()
    run.prepare(model, optimizer)
    for _ in run.epochs(1):
        for batch in run.loader(DATA, batch_size=4):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()


def accelerate(model, optimizer):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(DATA, 4))
    for _ in range(2):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def transformers(model, _):
    from transformers import Trainer, TrainingArguments

    Trainer(model, TrainingArguments("out", max_steps=2, report_to=[], use_cpu=True), train_dataset=DATA).train()


def lightning(model, optimizer):
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    Trainer(max_steps=2, logger=False).fit(module, DataLoader(DATA, 4))


def origin(value):
    """Return where a callable or a descriptor was defined, or "" for other values."""
    kind = type(value)
    if kind is FunctionType:
        wrapped = origin(vars(value).get("__wrapped__"))
        return f"{value.__globals__.get('__name__')}:{value.__code__.co_qualname} {wrapped}"
    for wrapper, name in (
        (property, "fget"),
        (functools.partial, "func"),
        (MethodType | classmethod | staticmethod, "__func__"),
    ):
        if issubclass(kind, wrapper):
            return origin(getattr(value, name))
    if kind is BuiltinFunctionType or issubclass(kind, type):
        return f"{value.__module__}:{value.__name__}"
    return f"{kind.__module__}:{kind.__name__}()" if str(kind.__module__).startswith("orch_") else ""


def owners():
    for name, module in [*sys.modules.items()]:
        if issubclass(type(module), ModuleType) and not name.startswith(SKIPPED):
            yield name, module
            for key, value in [*vars(module).items()]:
                if issubclass(type(value), type) and value.__module__ == name:
                    yield f"{name}.{key}", value


def report():
    """Write the origin of every attribute that has not come from the registry, and the targets of the others."""
    applied = patch_registry.applied()
    patched = {id(vars(owner).get(name)) for owner, name in applied if owner is not None}  # also under other names
    found = {
        f"{path}.{name}": where
        for path, owner in owners()
        for name, value in [*vars(owner).items()]
        if id(value) not in patched and (where := origin(value))
    }
    targets = [patch.targets for patch in applied.values()]
    Path("report.json").write_text(json.dumps({"origins": found, "applied": targets}))


network = Model(2, 1)
globals()[sys.argv[1]](network, torch.optim.SGD(network.parameters()))
if "ORCH_WORKER" in os.environ:  # two bypasses that the test must find
    torch.nn.Bilinear.extra_repr = torch.nn.Linear.extra_repr
    json.added = patch_registry.applied
report()
