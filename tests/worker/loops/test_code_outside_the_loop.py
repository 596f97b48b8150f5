"""What a script may do before and after its loop over epochs, and what orch says about it."""

import copy
import pickle

import pytest
import torch
from torch import nn

from orch_core.contracts.errors import LoopError
from orch_core.contracts.job import NEWEST

DATA = torch.arange(12.0).reshape(12, 1)


def prepared(run):
    model = nn.Sequential(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    run.prepare(model, optimizer)
    return model, optimizer


def train(run, model, optimizer, epochs=1):
    for _ in run.epochs(epochs):
        for x in run.loader(DATA, batch_size=4):
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()


def test_a_loader_yields_whole_batches_before_and_after_training_without_changing_the_result(alone):
    reference = alone()
    train(reference, *prepared(reference))
    run = alone()
    model, optimizer = prepared(run)
    loader = run.loader(DATA, batch_size=5)
    kept = iter(loader)
    assert next(kept).tolist() == DATA[:5].tolist()
    assert sum(x.sum() for x in loader) == DATA.sum()
    train(run, model, optimizer)
    for x in loader:  # as for a saliency map
        model(x.requires_grad_()).sum().backward()
        assert x.grad.shape == x.shape
    hashes = [each._session.steps.ending.finished().weights_sha256 for each in (reference, run)]
    assert hashes[0] == hashes[1]


@pytest.mark.parametrize("is_after", [False, True])
@pytest.mark.parametrize("has_optimizer", [False, True])
def test_training_on_a_loader_outside_of_the_epochs_is_an_error(alone, is_after, has_optimizer):
    run = alone()
    model, optimizer = prepared(run)
    if is_after:
        train(run, model, optimizer)

    def train_outside():
        for x in run.loader(DATA, batch_size=4):
            model(x).mean().backward()
            if has_optimizer:
                optimizer.step()
                pytest.fail("the optimizer has made its step")
            with torch.no_grad():
                model[0].weight -= model[0].weight.grad

    with pytest.raises(LoopError, match=r"outside of run.epochs\(\): loop over it inside"):
        train_outside()


@pytest.mark.parametrize("batches_read", [0, 1])
def test_an_iterator_from_before_the_epochs_cannot_be_used_inside_them(alone, batches_read):
    run = alone()
    prepared(run)
    batches = iter(run.loader(DATA))
    for _ in range(batches_read):
        next(batches)
    epochs = iter(run.epochs(1))
    next(epochs)
    with pytest.raises(LoopError, match="was created outside of run.epochs"):
        next(batches)


def test_values_that_are_logged_before_and_after_training_are_reported(alone):
    run = alone()
    model, optimizer = prepared(run)
    run.log(parameters=2)
    train(run, model, optimizer)
    run.log({"test/accuracy": 0.5}, test_loss=torch.tensor(2.0))
    status = run._session._bridge.read().status
    assert status.evaluated == {"parameters": 2, "test/accuracy": 0.5, "test_loss": 2}
    assert status.evaluated_at == 3


@pytest.fixture
def resumed(alone, tmp_path):
    """Provide a run that resumes from step 3."""
    first = alone(checkpoint=str(tmp_path))
    train(first, *prepared(first))
    run = alone(checkpoint=str(tmp_path), resume=(NEWEST,))
    yield run
    run._session.loops.initial_weights.stop()


@pytest.mark.parametrize("part", [lambda model: model, lambda model: model[0]], ids=["model", "layer"])
def test_a_resumed_script_that_runs_its_model_before_the_loop_is_warned_once(resumed, capsys, part):
    model, optimizer = prepared(resumed)
    initial = copy.deepcopy(model)
    for _ in range(2):
        assert torch.equal(part(model)(DATA), initial(DATA))
    train(resumed, model, optimizer, epochs=2)
    assert capsys.readouterr().err.count("initial weights: orch loads the checkpoint of step 3") == 1


def test_the_warning_also_comes_if_the_model_is_run_before_it_is_prepared(resumed, capsys):
    model = nn.Linear(1, 1)
    model(DATA)
    resumed.prepare(model)
    assert "initial weights" in capsys.readouterr().err


def test_a_resumed_script_may_copy_its_model_and_run_the_copy_without_a_warning(resumed, capsys):
    model, optimizer = prepared(resumed)
    reference = copy.deepcopy(model)
    reference(DATA)
    assert b"orch_runtime" not in pickle.dumps(reference)
    train(resumed, model, optimizer, epochs=2)
    assert "initial weights" not in capsys.readouterr().err


def test_a_new_job_may_run_its_model_before_the_loop_without_a_warning(alone, tmp_path, capsys):
    run = alone(checkpoint=str(tmp_path), resume=(NEWEST,), auto_resume=True)
    model, optimizer = prepared(run)
    model(DATA)
    train(run, model, optimizer)
    assert "initial weights" not in capsys.readouterr().err
