"""A function that uses a framework in place of ``orch.init()`` survives the death of its main worker."""

import subprocess
import sys

import pytest
import torch

import orch_jobs
from orch_testing.polling import hang_limit

HANG_S = hang_limit(200)
DATA = """
import pathlib
import torch

inputs = torch.arange(256.0).view(64, 4).sin()
data = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in inputs]

def note(step):
    with pathlib.Path("steps.txt").open("a") as file:
        print(step, file=file)
"""
ACCELERATE = """
from accelerate import Accelerator

def train():
    torch.manual_seed(1)
    accelerator, model, step = Accelerator(), torch.nn.Linear(4, 1), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(data, batch_size=8))
    for epoch in range(3):
        for batch in loader:
            accelerator.backward((model(batch["x"]) - batch["labels"]).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            if accelerator.is_main_process:
                note(step)
    if accelerator.is_main_process:
        return accelerator.unwrap_model(model)
"""
TRAINER = """
import transformers

class Config(transformers.PreTrainedConfig):
    model_type = "line"

class Net(transformers.PreTrainedModel):
    config_class = Config

    def __init__(self, config):
        super().__init__(config)
        self.layer = torch.nn.Linear(4, 1)
        self.post_init()

    def forward(self, x, labels):
        return {"loss": (self.layer(x) - labels).square().mean()}

class Notes(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        if state.is_world_process_zero:
            note(state.global_step)

def train():
    torch.manual_seed(1)
    arguments = transformers.TrainingArguments(
        "out", learning_rate=0.05, report_to=[], train_sampling_strategy="sequential", use_cpu=True
    )
    trainer = transformers.Trainer(Net(Config()), arguments, train_dataset=data, callbacks=[Notes()])
    trainer.train()
    return trainer.model
"""
LIGHTNING = """
import lightning

class Net(lightning.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return (self.layer(batch["x"]) - batch["labels"]).square().mean()

    def on_train_batch_end(self, *more):
        if self.trainer.is_global_zero:
            note(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.hparams.lr)

def train():
    torch.manual_seed(1)
    model = Net(0.05)
    lightning.Trainer(max_epochs=3, accelerator="cpu").fit(model, torch.utils.data.DataLoader(data, batch_size=8))
    return model
"""
#: Runs in a process of its own, so that the tests' process does not import the frameworks.
COMPARE = """
import orch_jobs

job = orch_jobs.launch(train, workers=2, job="trial", env={"ORCH_FAILPOINTS": "applied:13:kill@w0.1"})
weights, notes = job.result().state_dict(), pathlib.Path("steps.txt").read_text()
torch.save((weights, notes, train().state_dict()), "compared.pt")
"""


@pytest.mark.live
@pytest.mark.parametrize(
    "text",
    [
        pytest.param(ACCELERATE, id="accelerate"),
        pytest.param(TRAINER, id="trainer", marks=pytest.mark.thorough),
        pytest.param(LIGHTNING, id="lightning", marks=pytest.mark.thorough),
    ],
)
def test_the_model_and_the_files_are_those_of_plain_python(text, project):
    (project / "program.py").write_text(DATA + text + COMPARE)
    done = subprocess.run([sys.executable, "program.py"], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    weights, notes, plain = torch.load("compared.pt")
    torch.testing.assert_close(weights, plain, rtol=0, atol=2e-5)
    assert notes.split() == [str(step) for step in range(1, 25)]
    assert orch_jobs.load("trial").failures == 1
