"""Scripts that call run.stop() and are resumed. Plain Python has the same loops as a worker, and starts faster."""

import itertools
import textwrap

import pytest

from orch_testing.live import run_plain
from tests.support.tiers import thorough_except

pytestmark = pytest.mark.live

SCRIPT = """
import json, os

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
data = TensorDataset(torch.randn(50, 6), torch.randint(0, 3, (50,)))  # five batches of 10
model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 3))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
run.prepare(model, optimizer)

def learn(batch):
    for x, y in batch:
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        run.log(loss=loss)

def step():
    optimizer.step()
    optimizer.zero_grad()
    if run.step == int(os.environ.get("STOP_AT", "-1")):
        run.stop()

{loops}
"""
EPOCHS = 4


def pairs(one, other, in_ci):
    """Return all pairs of cases. `in_ci` maps a case of `one` to the case of `other` with which CI runs it."""
    return thorough_except(itertools.product(one, other), in_ci.items())


def train(folder, loops, *, epochs=EPOCHS, **env):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT.format(loops=textwrap.dedent(loops)))
    place = {"ORCH_CHECKPOINT": str(folder / "checkpoints"), "EPOCHS": str(epochs)}
    ended = run_plain(folder, folder / "train.py", shards=2, env={**place, **env})
    assert ended.code == 0, ended.output
    return ended.summary


def check(folder, loops, *, resumed_at=None, epochs=EPOCHS, **env):
    """Train, resume, and compare with a job that nothing has ended."""
    stopped = train(folder / "stopped", loops, epochs=epochs, **env)
    resumed = train(folder / "stopped", loops, ORCH_RESUME="1")
    undisturbed = train(folder / "undisturbed", loops)
    assert resumed["resumed_at"] == (stopped["steps"] if resumed_at is None else resumed_at)
    assert [resumed[key] for key in ("steps", "weights_sha256")] == [
        undisturbed[key] for key in ("steps", "weights_sha256")
    ]


@pytest.mark.always
def test_gradients_accumulated_over_several_steps_survive_a_resume(tmp_path):
    loops = """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            for batch in run.batches(data, batch_size=10):
                learn(batch)
                if run.step % 2:
                    step()
                elif run.step == int(os.environ.get("STOP_AT", "-1")):
                    run.stop()
    """
    check(tmp_path, loops, STOP_AT="2")


def test_a_stop_requested_before_an_epochs_first_batch_takes_effect_after_that_batch(tmp_path):
    """The script's code after the epoch has something to work with."""
    loops = """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            if epoch == int(os.environ.get("STOP_BEFORE", "-1")):
                run.stop()
            for batch in run.batches(data, batch_size=10):
                learn(batch)
                step()
            optimizer.param_groups[0]["lr"] = 0.01 * run.means["loss"]
    """
    check(tmp_path, loops, resumed_at=6, STOP_BEFORE="1")


BEGINNINGS = {
    "the learning rate is set": "optimizer.param_groups[0]['lr'] = 0.05 * 0.5**epoch",
    "a layer is frozen": "model[0].requires_grad_(epoch == 0)",
    "weights are changed": "torch._foreach_mul_([p.data for p in model.parameters()], 0.9)",
}
ENDS_IN_CI = {"the learning rate is set": "stopped", "a layer is frozen": "finished", "weights are changed": "stopped"}


@pytest.mark.parametrize(("beginning", "end"), pairs(BEGINNINGS, ["stopped", "finished"], ENDS_IN_CI))
def test_code_at_the_start_of_an_epoch_takes_effect_when_a_job_resumes_at_that_epoch(beginning, end, tmp_path):
    loops = f"""
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            {BEGINNINGS[beginning]}
            for batch in run.batches(data, batch_size=10):
                learn(batch)
                step()
    """
    if end == "stopped":
        check(tmp_path, loops, STOP_AT="4")
    else:
        check(tmp_path, loops, epochs=1)


def test_a_job_that_breaks_out_of_each_epoch_early_can_be_resumed_with_more_epochs(tmp_path):
    loops = """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            for count, batch in enumerate(run.batches(data, batch_size=10)):
                learn(batch)
                step()
                if count == 2:
                    break
    """
    check(tmp_path, loops, epochs=2)


SEVERAL = {
    "two steps with each batch": """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            for batch in run.batches(data, batch_size=10):
                learn(batch)
                step()
                learn(batch)
                step()
    """,
    "two loops in each epoch": """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            for part in range(2):
                for batch in run.batches(data, batch_size=10):
                    learn(batch)
                    step()
                held_out = run.evaluate(data, batch_size=20)
                for x, y in held_out:
                    run.log(held_out=F.cross_entropy(model(x), y))
                optimizer.param_groups[0]["lr"] = 0.01 * (part + 1) * held_out.means["held_out"]
                run.save(f"part{part}.pt", optimizer.state_dict())
    """,
}
STOPS_IN_CI = {"two steps with each batch": "4", "two loops in each epoch": "16"}


@pytest.mark.parametrize(("loops", "stop_at"), pairs(SEVERAL, ["4", "16"], STOPS_IN_CI))
def test_a_job_with_several_steps_per_batch_or_loops_per_epoch_resumes_at_the_same_position(loops, stop_at, tmp_path):
    check(tmp_path, SEVERAL[loops], STOP_AT=stop_at)


@pytest.mark.always
def test_a_file_saved_at_the_start_of_an_epoch_is_not_replaced_by_a_mid_epoch_resume(tmp_path):
    loops = """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            run.save(f"epoch{epoch}.pt", model.state_dict())
            for batch in run.batches(data, batch_size=10):
                learn(batch)
                step()
    """
    check(tmp_path, loops, STOP_AT="7")
    files = [[*(tmp_path / job).glob("epoch?.pt")] for job in ("stopped", "undisturbed")]
    stopped, undisturbed = ({path.name: path.read_bytes() for path in found} for found in files)
    assert len(stopped) == EPOCHS
    assert stopped == undisturbed


@pytest.mark.parametrize("stop_at", ["2", "7"])
def test_a_job_that_resumes_with_other_data_is_not_bit_exact(stop_at, tmp_path):
    """Only what they contain shows that they are new. In the first epoch they are made from the same weights again."""
    loops = """
        class Rollouts(torch.utils.data.Dataset):
            def __len__(self):
                return len(data)

            def __getitem__(self, index):
                return buffer.samples[index]

        import threading
        rollouts, buffer = Rollouts(), threading.local()  # where orch finds no state
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            with torch.no_grad():
                buffer.samples = [(torch.cat([model(x), x[3:]]), y) for x, y in data]
            for batch in run.batches(rollouts, batch_size=10):
                learn(batch)
                step()
    """
    stopped = train(tmp_path / "stopped", loops, STOP_AT=stop_at)
    resumed = train(tmp_path / "stopped", loops, ORCH_RESUME="1")
    undisturbed = train(tmp_path / "undisturbed", loops)
    assert (resumed["resumed_at"], resumed["steps"]) == (stopped["steps"], undisturbed["steps"])
    is_same = resumed["weights_sha256"] == undisturbed["weights_sha256"]
    assert (is_same, resumed["bit_exact"]) == ((True, True) if stop_at == "2" else (False, False))


def test_a_script_whose_steps_depend_on_its_own_batch_counter_resumes_from_the_start_of_the_epoch(tmp_path):
    loops = """
        for epoch in run.epochs(int(os.environ["EPOCHS"])):
            for count, batch in enumerate(run.batches(data, batch_size=10)):
                learn(batch)
                step()
                if count % 2:
                    learn(batch)
                    step()
    """
    check(tmp_path, loops, resumed_at=7, STOP_AT="11")
