"""The warnings about logged values that differ between workers, and the state of optimizers that are not prepared."""

from functools import partial

import pytest
import torch
from torch import nn

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST
from tests.worker.loops.threaded_job import Job, initial, strategy  # noqa: F401

DATA = torch.arange(40.0).reshape(40, 1)


def logging_script(run, happened, after_step=lambda run, loss: None, after_epoch=lambda run, loss: None):
    model = initial(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    run.prepare(model, optimizer)
    for _ in run.epochs(3):
        for x in run.loader(DATA, batch_size=10):
            optimizer.zero_grad()
            loss = model(x).mean()
            loss.backward()
            optimizer.step()
            after_step(run, loss)
        after_epoch(run, loss)


@pytest.fixture(autouse=True)
def _no_leader(monkeypatch):
    """Do not wait for a leader to confirm warnings and values, because these jobs have none."""
    monkeypatch.setattr("orch_runtime.worker.view.decisions.DELIVERY_S", 0.0)
    monkeypatch.setattr("orch_runtime.worker.script_api.last_logs.DELIVERY_S", 0.0)


@pytest.mark.parametrize("place", ["after_step", "after_epoch"])
def test_a_value_that_differs_between_workers_is_named_once(capsys, place):
    def log(run, loss):
        run.log(own_loss=loss.item() + int(run._session.setting.worker[1]), rate=0.5, undefined=float("nan"))

    Job(["w0.1", "w1.1", "w2.1"], script=partial(logging_script, **{place: log})).finish()
    warnings = [line for line in capsys.readouterr().err.splitlines() if "different values" in line]
    assert len(warnings) == 1
    assert "'own_loss'" in warnings[0]


def test_a_value_that_only_the_main_worker_logs_needs_no_warning(capsys):
    def after_epoch(run, loss):
        if run.is_main:
            run.log(own_loss=loss.item(), rate=7)

    script = partial(logging_script, after_step=lambda run, loss: run.log(rate=0.5), after_epoch=after_epoch)
    Job(["w0.1", "w1.1"], script=script).finish()
    assert "different values" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "keywords", "form"),
    [
        (({"loss": 1.0},), {"step": 3}, r"takes no step.*run.log\(values\)"),
        (({"loss": 1.0}, 3), {}, "takes no step"),
        (("loss", 1.0), {}, r"run.log\(loss=loss\)"),
        (({1: 1.0},), {}, "dictionary of names"),
    ],
)
def test_the_forms_of_other_trackers_are_refused_with_the_right_one(alone, arguments, keywords, form):
    with pytest.raises(ConfigurationError, match=form):
        alone().log(*arguments, **keywords)


def test_any_keyword_can_still_name_a_value(alone):
    run = alone()
    run.log(step=1, mapping=2, values=3, others=4)
    assert run._session._bridge.read().status.evaluated == {"step": 1, "mapping": 2, "values": 3, "others": 4}


class WrappingOptimizer(torch.optim.Optimizer):
    """An optimizer that delegates to another one, as SAM and Lookahead do."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner = inner
        self.state = inner.state


class SavingWrapper:
    def __init__(self, inner):
        self.parts = {"optimizer": inner}

    def state_dict(self):
        return {"inner": self.parts["optimizer"].state_dict()}

    def load_state_dict(self, state):
        self.parts["optimizer"].load_state_dict(state["inner"])


class OwnScheduler(SavingWrapper):
    def state_dict(self):
        return {"steps": 0}

    def load_state_dict(self, state):
        pass


def train_with_adam(run, others, epochs=1):
    """Train with an optimizer of which the script prepares only the objects `others(optimizer)`."""
    model = initial(nn.Linear(1, 1))
    optimizer = torch.optim.Adam(model.parameters())
    unrelated = torch.optim.Adam([nn.Parameter(torch.zeros(1))])
    run.prepare(model, *others(optimizer))
    for _ in run.epochs(epochs):
        for x in run.loader(DATA, batch_size=10):
            model.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            unrelated.step()
    return run._session.steps.ending.finished()


@pytest.mark.parametrize(
    "others",
    [
        lambda optimizer: [],
        lambda optimizer: [torch.optim.lr_scheduler.StepLR(optimizer, 2)],
        lambda optimizer: [OwnScheduler(optimizer)],
        lambda optimizer: [optimizer],
        lambda optimizer: [WrappingOptimizer(optimizer)],
        lambda optimizer: [SavingWrapper(optimizer)],
    ],
    ids=["nothing", "scheduler", "own scheduler", "itself", "wrapping optimizer", "saving wrapper"],
)
def test_an_optimizer_resumes_with_its_state_however_it_is_prepared(alone, tmp_path, others):
    expected = train_with_adam(alone(), others, epochs=2)
    train_with_adam(alone(checkpoint=str(tmp_path)), others)
    resumed = train_with_adam(alone(checkpoint=str(tmp_path), resume=(NEWEST,)), others, epochs=2)
    assert (resumed.weights_sha256, resumed.bit_exact) == (expected.weights_sha256, True)


@pytest.mark.parametrize("shards", [1, 2, 3, 4])
def test_a_steps_mean_covers_exactly_the_micro_batches_that_have_logged_the_value(alone, shards):
    run = alone(shards=shards)
    model = nn.Linear(1, 1)
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for step in run.steps(1, micro_batches=4):
        for index in step:
            run.log(index=index)
            if index != 1:
                model(DATA).mean().backward()
                run.log(sometimes=4 if index else 1)
        assert step.means == pytest.approx({"index": 1.5, "sometimes": 3.0})
