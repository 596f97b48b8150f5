"""What a script may do before and after its loop over epochs, and what orch says about it."""

import copy
import pickle

import pytest
import torch
from torch import nn

from orch_core.contracts.errors import ConfigurationError, LoopError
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
def resume(alone, tmp_path):
    """Provide a function that trains for 3 steps, and returns a run that resumes there. `set_up` gets the model."""

    def make(set_up=lambda model: None):
        first = alone(checkpoint=str(tmp_path))
        model, optimizer = prepared(first)
        set_up(model)
        train(first, model, optimizer)
        return alone(checkpoint=str(tmp_path), resume=(NEWEST,))

    return make


@pytest.mark.parametrize("part", [lambda model: model, lambda model: model[0]], ids=["model", "layer"])
def test_a_script_that_always_runs_its_model_before_the_loop_resumes_with_one_warning(resume, capsys, part):
    baseline = []
    resumed = resume(lambda model: baseline.append(part(model)(DATA)))
    model, optimizer = prepared(resumed)
    for _ in range(2):
        assert torch.equal(part(model)(DATA), baseline[0])
    train(resumed, model, optimizer, epochs=2)
    assert capsys.readouterr().err.count("initial weights: orch loads the checkpoint of step 3") == 1


def test_a_script_that_runs_its_model_before_the_loop_only_when_resumed_is_stopped(resume):
    model, _ = prepared(resume())
    with pytest.raises(ConfigurationError, match="initial weights: orch loads the checkpoint of step 3"):
        model(DATA)


def test_the_stop_also_comes_if_the_model_is_run_before_it_is_prepared(resume):
    resumed = resume()
    model = nn.Sequential(nn.Linear(1, 1))
    model(DATA)
    with pytest.raises(ConfigurationError, match="initial weights"):
        resumed.prepare(model)


def test_a_resumed_script_may_run_weights_that_it_has_loaded_itself(resume):
    resumed = resume()
    model, optimizer = prepared(resumed)
    model.load_state_dict({"0.weight": torch.ones(1, 1), "0.bias": torch.zeros(1)})
    assert torch.equal(model(DATA), DATA)
    train(resumed, model, optimizer, epochs=2)


def test_a_resumed_script_may_copy_its_model_and_run_the_copy_without_a_warning(resume, capsys):
    resumed = resume()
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


def reference_hash(alone, epochs):
    run = alone()
    train(run, *prepared(run), epochs)
    return run._session.steps.ending.finished().weights_sha256


def test_looking_at_batches_within_the_epochs_does_not_change_the_result(alone):
    expected = reference_hash(alone, 2)
    run = alone()
    model, optimizer = prepared(run)
    loader = run.loader(DATA, batch_size=4)

    lengths = []

    def train_and_look():
        seen = []
        for _ in run.epochs(2):
            kept = iter(loader)
            seen += [next(kept), next(kept)]
            stored = iter(loader)
            lengths.append(len(stored))
            for x in stored:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
                seen.append(next(iter(loader)))
        return [batch.flatten().tolist() for batch in seen]

    assert train_and_look() == [[0, 1, 2, 3], [4, 5, 6, 7], *[[0, 1, 2, 3]] * 3] * 2
    assert lengths == [3, 3]
    assert run._session.steps.ending.finished().weights_sha256 == expected


@pytest.mark.parametrize("is_in_loop", [False, True])
def test_training_on_batches_from_next_is_an_error(alone, is_in_loop):
    run = alone()
    model, optimizer = prepared(run)
    loader = run.loader(DATA, batch_size=4)

    def train_on_next():
        for _ in run.epochs(1):
            for _ in loader if is_in_loop else range(2):
                model(next(iter(loader))).mean().backward()
                optimizer.step()

    with pytest.raises(LoopError, match=r"with next\(\)|a backward outside a pass"):
        train_on_next()


def switched_around(run, model, optimizer, loader, is_training):
    seen = []
    with torch.set_grad_enabled(is_training):
        for x in loader:
            loss = model(x).mean()
            if is_training:
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            seen += x.flatten().tolist()
    return seen


def switched_inside(run, model, optimizer, loader, is_training):
    phase = "train" if is_training else "val"
    seen = []
    for _, x in enumerate(loader):
        optimizer.zero_grad()
        with torch.set_grad_enabled(phase == "train"):
            loss = model(x).mean()
            if phase == "train":
                loss.backward()
                optimizer.step()
        seen += x.flatten().tolist()
    return seen


def step(model, optimizer, x):
    optimizer.zero_grad()
    loss = model(x).mean()
    if loss.requires_grad:
        loss.backward()
        optimizer.step()


def switched_for_a_helper(run, model, optimizer, loader, is_training):
    seen = []
    for x in loader:
        with torch.set_grad_enabled(is_training):
            step(model, optimizer, x)
        seen += x.flatten().tolist()
    return seen


@pytest.mark.parametrize("trains_in_eval", [False, True])
@pytest.mark.parametrize("one_epoch", [switched_around, switched_inside, switched_for_a_helper])
def test_one_function_may_train_and_validate(alone, one_epoch, trains_in_eval):
    expected = reference_hash(alone, 2)
    run = alone()
    model, optimizer = prepared(run)
    loader = run.loader(DATA, batch_size=4)
    for _ in run.epochs(2):
        model.train(not trains_in_eval)
        one_epoch(run, model, optimizer, loader, is_training=True)
        model.eval()
        assert one_epoch(run, model, optimizer, loader, is_training=False) == DATA.flatten().tolist()
    assert run._session.steps.ending.finished().weights_sha256 == expected


def test_a_loop_that_was_wrongly_taken_for_a_validation_cannot_update_the_weights(alone):
    run = alone()
    model, optimizer = prepared(run)
    model.eval()

    def train_in_eval():
        for _ in run.epochs(1):
            for x in run.loader(DATA, batch_size=4):
                with torch.no_grad():
                    x = x / 2
                step(model, optimizer, x)

    with pytest.raises(LoopError, match="taken for a validation|a backward outside a pass"):
        train_in_eval()
