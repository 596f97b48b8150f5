"""The two loops of a script, in a job of one: what they give, and what they say to misuse."""

import copy
import io
import itertools
import json
import mmap
import pickle
import random
from time import perf_counter_ns

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, TensorDataset

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_runtime.local.step_journal import BACKWARD, FORWARD, OPTIMIZER, SIZE, Journal, Reader
from orch_runtime.worker.failures.script_errors import add_hints
from orch_runtime.worker.process import journal as worker_journal
from orch_runtime.worker.state.capture import weights_sha256
from tests.support.records import Record

SAMPLES = 24


def data(samples=SAMPLES):
    g = torch.Generator().manual_seed(5)
    return TensorDataset(torch.randn(samples, 3, generator=g), torch.randn(samples, 2, generator=g))


def trained(run, *, lr=0.1, momentum=0.9, kind=torch.optim.SGD):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.ReLU(), nn.Linear(5, 2))
    options = {"lr": lr, "momentum": momentum} if kind is torch.optim.SGD else {"lr": lr}
    optimizer = kind(model.parameters(), **options)
    run.prepare(model, optimizer)
    return model, optimizer


def passes(model, batch):
    for x, y in batch:
        F.mse_loss(model(x), y).backward()


def loop(run, model, optimizer, *, epochs=2, batch_size=8, **options):
    for _ in run.epochs(epochs):
        for batch in run.batches(data(), batch_size, **options):
            passes(model, batch)
            optimizer.step()
            optimizer.zero_grad()


# ---------------------------------------------------------------- what they give


def test_training_on_a_batch_split_into_shards_matches_plain_pytorch_on_the_whole_batch(alone):
    run = alone()
    model, optimizer = trained(run)
    plain = copy.deepcopy(model)
    loop(run, model, optimizer, epochs=30, batch_size=SAMPLES)
    other = torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9)
    for _ in range(30):
        other.zero_grad()
        x, y = data().tensors
        F.mse_loss(plain(x), y).backward()
        other.step()
    for mine, its in zip(model.parameters(), plain.parameters(), strict=True):
        assert torch.allclose(mine, its, atol=1e-5)


def test_every_sample_is_read_once_per_epoch(alone):
    run = alone()
    model, optimizer = trained(run)
    numbers = TensorDataset(torch.arange(10), torch.zeros(10, 3))
    seen = []
    for _ in run.epochs(2, loss_per_shard=True):
        for batch in run.batches(numbers, 8):
            for index, x in batch:
                seen += index.tolist()
                model(x).sum().backward()
            optimizer.zero_grad()
    assert run.step == 4
    assert sorted(seen[:10]) == sorted(seen[10:]) == list(range(10))


def test_loop_lengths_count_steps_and_are_known_before_the_loop_starts(alone):
    run = alone()
    trained(run)
    batches = run.batches(data(20), 8)
    assert len(batches) == 3  # the third has 4 samples
    assert len(run.epochs(3)) == 3


def test_a_short_last_batch_can_be_left_out(alone):
    run = alone()
    model, optimizer = trained(run)
    sizes = []
    for _ in run.epochs(2):
        batches = run.batches(data(20), 8, drop_last=True)
        assert len(batches) == 2
        for batch in batches:
            sizes.append(sum(len(x) for x, _ in batch))
            optimizer.zero_grad()
    assert sizes == [8] * 4


def test_the_step_and_epoch_attributes_advance_with_the_training_loop(alone):
    run = alone()
    model, _ = trained(run)
    where = []
    for epoch in run.epochs(2):
        for i, batch in enumerate(run.batches(data(16), 8)):
            assert (run.epoch, run.step) == (epoch, batch.step)
            passes(model, batch)
            where.append((epoch, i, run.step))
    assert where == [(0, 0, 0), (0, 1, 1), (1, 0, 2), (1, 1, 3)]
    assert run.step == 4
    assert run.is_main


def test_gradients_accumulate_across_steps_if_the_script_does_not_clear_them(alone):
    run = alone()
    model, optimizer = trained(run)
    expected = None
    for _ in run.epochs(2):
        for batch in run.batches(data(), SAMPLES):
            passes(model, batch)
            if run.step == 0:
                expected = [2 * p.grad.clone() for p in model.parameters()]
    for parameter, twice in zip(model.parameters(), expected, strict=True):
        assert torch.allclose(parameter.grad, twice, atol=1e-6)


@pytest.mark.parametrize("samples", [8, 7])  # 4 equal shards, and one that is smaller
def test_a_sum_reduced_loss_matches_plain_pytorch_when_scaled_by_batch_size_over_shard_size(alone, samples):
    run = alone(shards=4)
    model = nn.Linear(3, 2)
    run.prepare(model)
    x, y = data(samples).tensors
    [plain] = torch.autograd.grad(F.mse_loss(model(x), y, reduction="sum"), [model.weight])
    for _ in run.epochs(2, loss_per_shard=True):
        for batch in run.batches(data(samples), samples):
            for x, y in batch:
                loss = F.mse_loss(model(x), y, reduction="sum")
                (loss if run.epoch == 0 else loss * samples / len(x)).backward()
            if run.epoch == 1:
                assert torch.allclose(model.weight.grad, plain, atol=1e-5)
            elif samples == 8:
                assert torch.allclose(model.weight.grad, plain / 4, atol=1e-5)
            model.zero_grad()


def test_clearing_the_gradients_of_a_copied_or_unpickled_model_does_not_affect_the_original(alone):
    """As for a moving average of the weights."""
    run = alone()
    model, _ = trained(run)
    average = copy.deepcopy(model)
    for _ in run.epochs(1):
        for batch in run.batches(data(), SAMPLES):
            passes(model, batch)
            average.zero_grad()
            assert all(parameter.grad is not None for parameter in model.parameters())
            restored = pickle.loads(pickle.dumps(model))
            restored.zero_grad()
            assert all(parameter.grad is not None for parameter in model.parameters())
            model.zero_grad()
            assert all(parameter.grad is None for parameter in model.parameters())


def test_a_pass_that_skips_backward_adds_zeros_to_the_mean_and_an_unused_parameter_gets_no_gradient(alone):
    run = alone()
    used, unused = nn.Linear(3, 2), nn.Linear(3, 2)
    model = nn.ModuleList([used, unused])
    run.prepare(model)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), SAMPLES):
            total = torch.zeros(2)
            for n, (x, y) in enumerate(batch):
                if n == 1:
                    continue
                loss = F.mse_loss(used(x), y)
                loss.backward()
                total += used.bias.grad
            assert torch.allclose(used.bias.grad, total / 4)
            assert unused.weight.grad is None


def test_a_logged_mean_uses_the_last_value_of_each_shard_that_logged_one(alone):
    run = alone()
    model, _ = trained(run)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), SAMPLES):
            for n, (x, _) in enumerate(batch):
                model(x).sum().backward()
                run.log(a=100.0)
                run.log(a=n, b=torch.tensor(float(n)))
                if n == 3:
                    run.log(rare=5)
            assert batch.means == {"a": 1.5, "b": 1.5, "rare": 5.0}


def test_logging_a_vector_is_an_error(alone):
    run = alone()
    model, _ = trained(run)
    with pytest.raises(ConfigurationError, match="give it one number"):
        for _ in run.epochs(1):
            for batch in run.batches(data(), SAMPLES):
                for x, _ in batch:
                    model(x).sum().backward()
                    run.log(loss=torch.ones(3))


def test_random_numbers_differ_between_passes_and_are_reproducible_from_the_jobs_seed(alone):
    def draws(seed):
        run = alone(seed=seed)
        model, _ = trained(run)
        found = Record()
        for _ in run.epochs(1):
            for batch in run.batches(data(), 12):
                for x, _ in batch:
                    model(x).sum().backward()
                    own = torch.rand(1, generator=run.generator).item()
                    found.append((torch.rand(1).item(), np.random.rand(), random.random(), own))
                found.append((torch.rand(1).item(), np.random.rand(), random.random()))
        return found

    first = draws(7)
    assert first == draws(7) != draws(8)
    assert len({drawn[0] for drawn in first}) == len(first) == 10


def test_batchnorm_passes_start_from_the_same_buffers_and_end_with_their_mean(alone):
    run = alone()
    model = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    seen = []
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), SAMPLES):
            for x, y in batch:
                assert model[1].running_mean.eq(0).all()
                F.mse_loss(model(x), y).backward()
                seen.append(model[1].running_mean.clone())
            assert torch.allclose(model[1].running_mean, torch.stack(seen).mean(0), atol=1e-6)
            assert model[1].num_batches_tracked == 1


def test_a_prepared_model_can_be_copied_and_saved_as_a_whole(alone):
    run = alone()
    model, optimizer = trained(run)
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            passes(model, batch)
            file = io.BytesIO()
            torch.save(model, file)
            file.seek(0)
            for other in (copy.deepcopy(model), torch.load(file, weights_only=False)):
                assert str(other.state_dict()) == str(model.state_dict())
                other(data().tensors[0]).sum().backward()
                other.zero_grad()
                assert all(parameter.grad is not None for parameter in model.parameters())
            optimizer.step()
            optimizer.zero_grad()


def test_training_leaves_no_orch_objects_in_a_pickled_model_or_optimizer(alone):
    run = alone()
    model, optimizer = trained(run, lr=0.0)
    attributes, before = set(vars(model)), pickle.dumps(model)
    loop(run, model, optimizer)
    assert set(vars(model)) == attributes
    assert pickle.dumps(model) == before
    assert b"orch_" not in pickle.dumps(optimizer)
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.ReLU]):
        assert str(torch.load(file, weights_only=True)) == str(model)


def test_a_parameter_outside_any_module_is_trained_and_included_in_the_hash_of_the_final_weights(alone, tmp_path):
    run = alone(summary=tmp_path / "s.json")
    model, scale = torch.nn.Linear(3, 2), torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([*model.parameters(), scale], lr=0.1)
    run.prepare(model, scale, optimizer)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), 8):
            for x, y in batch:
                F.mse_loss(scale * model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert not scale.equal(torch.ones(2))
    sha256 = json.loads((tmp_path / "s.json").read_text())["weights_sha256"]
    assert sha256 == weights_sha256([model, torch.nn.ParameterList([scale])])


def test_unpacking_orchs_batch_object_like_a_tuple_of_tensors_gives_an_error_that_suggests_the_loader(alone):
    run = alone()
    model, _ = trained(run)
    with pytest.raises(ValueError, match="unpack") as caught:
        for _ in run.epochs(1):
            for x, _y in run.batches(data(), 8):
                model(x)
    add_hints(caught.value, run._session.loops.where)
    assert "`for x, y in run.loader(...):`" in caught.value.__notes__[0]


def test_a_name_error_on_a_worker_without_a_shard_gets_a_note_that_the_worker_ran_no_pass(alone):
    run = alone(shards=1)
    model, _ = trained(run)
    with pytest.raises(NameError) as caught:
        for _ in run.epochs(1):
            for batch in run.batches(data(), 8):
                passes(model, batch)
                run._session.steps.work.passes = 0  # as on a worker that follows
                print(loss)  # noqa: F821
    run._session.loops.guard.has_failed = True
    add_hints(caught.value, run._session.loops.where)
    assert "had no shard of step 0" in caught.value.__notes__[0]


def test_orch_adds_no_hint_to_an_unrelated_exception_that_the_script_raises_in_a_pass(alone):
    run = alone()
    model, _ = trained(run)
    with pytest.raises(ValueError, match="own") as caught:
        for _ in run.epochs(1):
            for batch in run.batches(data(), 8):
                if run.step == 2:
                    for _ in batch:
                        raise ValueError("the script's own")
                passes(model, batch)
    add_hints(caught.value, run._session.loops.where)
    assert not hasattr(caught.value, "__notes__")


@pytest.mark.parametrize("step", [4, 5, 6])
def test_calling_the_stop_method_in_the_script_ends_training_after_the_current_step(alone, step):
    run, epochs = alone(), 0
    model, _ = trained(run)
    for _ in run.epochs(100):
        for batch in run.batches(data(48), 8):  # six of them
            passes(model, batch)
            if run.step == step:
                run.stop()
        epochs += 1
    assert (run.step, epochs) == (step + 1, 1 + step // 6), "no epoch begins after the last step"


def test_a_return_out_of_all_loops_ends_training(alone, tmp_path):
    run = alone(summary=tmp_path / "s.json")
    model, _ = trained(run)

    def main():
        for _ in run.epochs(100):
            for batch in run.batches(data(), 8):
                passes(model, batch)
                if run.step == 4:
                    return

    main()
    run._session.settle()  # the script's next word to orch, or its end
    written = json.loads((tmp_path / "s.json").read_text())
    assert (written["status"], written["steps"]) == ("finished", 5)


def test_a_script_ends_cleanly_after_breaking_out_of_an_epoch_loop_that_another_iterator_wraps(alone):
    run = alone()
    model, _ = trained(run)
    for _ in itertools.chain(run.epochs(100)):
        for batch in run.batches(data(), 8):
            passes(model, batch)
        break
    run._session.settle()
    assert run.step == 3


def test_the_summary_file_has_the_step_and_sample_counts_the_logged_values_and_a_hash_of_the_weights(alone, tmp_path):
    run = alone(summary=tmp_path / "s.json")
    model, optimizer = trained(run)
    for _ in run.epochs(3, loss_per_shard=True):
        for batch in run.batches(data(20), 8):
            for x, y in batch:
                loss = F.mse_loss(model(x), y)
                loss.backward()
                run.log(loss=loss, odd=float("nan"))
            optimizer.zero_grad()
            run.log(lr=0.5)
    written = json.loads((tmp_path / "s.json").read_text(), parse_constant=pytest.fail)
    assert written["status"] == "finished"
    assert (written["steps"], written["samples"], written["fill"], written["epochs"]) == (9, 60, 0, 3)
    assert set(written["final"]) == {"loss", "odd", "lr"}
    assert written["final"]["odd"] is None
    assert len(written["weights_sha256"]) == 64


def test_the_summary_has_what_was_evaluated_and_logged_between_epochs(alone, tmp_path):
    run = alone(summary=tmp_path / "s.json")
    model, optimizer = trained(run)
    for epoch in run.epochs(2, loss_per_shard=True):
        for batch in run.batches(data(20), 10):
            for x, y in batch:
                F.mse_loss(model(x), y).backward()
            optimizer.zero_grad()
        for _ in run.evaluate(data(6), 2):
            run.log(val_loss=epoch + 0.5)
        run.log(quality=epoch)
    written = json.loads((tmp_path / "s.json").read_text())
    assert (written["evaluated"], written["evaluated_at"]) == ({"val_loss": 1.5, "quality": 1.0}, 4)


def test_a_grad_scaler_a_scheduler_and_clipping_behave_as_in_plain_pytorch(alone):
    run = alone()
    model, optimizer = trained(run)
    scaler = torch.amp.GradScaler("cpu")
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    run.prepare(scaler, scheduler)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), 8):
            for x, y in batch:
                scaler.scale(F.mse_loss(model(x), y)).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad()
    assert optimizer.param_groups[0]["lr"] == 0.1 * 0.5**3


def test_layers_may_be_unfrozen_during_training(alone):
    run = alone()
    model, optimizer = trained(run)
    model[0].requires_grad_(False)
    before = model[0].weight.detach().clone()
    for epoch in run.epochs(2):
        if epoch == 1:
            assert model[0].weight.equal(before)
            model[0].requires_grad_(True)
        for batch in run.batches(data(), 8):
            passes(model, batch)
            optimizer.step()
            optimizer.zero_grad()
    assert not model[0].weight.equal(before)


# ---------------------------------------------------------------- what they note


@pytest.fixture
def noted(monkeypatch):
    """What would be left if the process died now, as its agent reads it: the last step's phases, and all steps."""
    memory, journal = mmap.mmap(-1, SIZE), Journal()
    journal.share(memory)
    journal.open()
    monkeypatch.setattr(worker_journal, "STEPS", journal)
    return lambda: Reader(memory).take_rest(perf_counter_ns())


def test_each_phase_of_a_step_is_recorded_when_it_begins(alone, noted):
    run = alone()
    model, optimizer = trained(run)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(), 8):
            assert noted()[-1].marks[-1][0] == OPTIMIZER
            for x, y in batch:
                loss = F.mse_loss(model(x), y)
                assert noted()[-1].marks[-1][0] == FORWARD
                loss.backward()
                assert noted()[-1].marks[-1][0] == BACKWARD
            assert noted()[-1].marks[-1][0] == OPTIMIZER
            assert noted()[-1].cut_off
            optimizer.step()
            optimizer.zero_grad()
    assert [(told.step, told.cut_off) for told in noted()] == [(0, False), (1, False), (2, False)]


def test_a_break_after_the_backward_pass_records_the_step_as_complete(alone, noted):
    run = alone()
    model, _ = trained(run)
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            passes(model, batch)
            if batch.step == 1:
                break
    assert [(told.step, told.cut_off) for told in noted()] == [(0, False), (1, False)]


# ---------------------------------------------------------------- misuse


def leave_by_break(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                model(x).sum().backward()
                break
            optimizer.step()


def leave_by_next(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            next(iter(batch))
            optimizer.zero_grad()


def leave_by_an_exception(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            try:
                for _ in batch:
                    raise KeyError
            except KeyError:
                pass


def keep_the_iterator(run, model, optimizer):
    kept = []
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            kept.append(iter(batch))
            next(kept[-1])


def backward_outside(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            passes(model, batch)
            model(torch.ones(1, 3)).sum().backward()


def list_first(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in list(batch):
                model(x).sum().backward()


def step_inside(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                model(x).sum().backward()
                optimizer.step()


def change_inside(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                model(x).sum().backward()
                with torch.no_grad():
                    model[2].bias.add_(1)


def zero_inside(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                optimizer.zero_grad()
                model(x).sum().backward()
            optimizer.step()


def zero_the_model_inside(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                model.zero_grad()
                model(x).sum().backward()


def swallow(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            for x, _ in batch:
                try:
                    model(x).sum().backward()
                    optimizer.step()
                except Exception:
                    pass


def no_inner_loop(run, model, optimizer):
    for _ in run.epochs(1):
        for _ in run.batches(data(), 8):
            optimizer.step()


def batch_of_before(run, model, optimizer):
    kept = []
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            kept.append(batch)
            if len(kept) > 1:
                passes(model, kept[0])
            passes(model, batch)


def two_open(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            passes(model, batch)
            for _ in run.batches(data(), 8):
                pass


def outside_of_epochs(run, model, optimizer):
    for batch in run.batches(data(), 8):
        passes(model, batch)


def more_after_the_end(run, model, optimizer):
    loop(run, model, optimizer)
    run.batches(data(), 8)


def epochs_twice(run, model, optimizer):
    loop(run, model, optimizer)
    loop(run, model, optimizer)


def an_epoch_without_batches(run, model, optimizer):
    for _ in run.epochs(2):
        pass


def prepare_late(run, model, optimizer):
    for _ in run.epochs(1):
        run.prepare(nn.Linear(1, 1))


def a_new_layer(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            passes(model, batch)
            model.append(nn.Linear(2, 2))


def an_iterator(run, model, optimizer):
    run.batches(iter([1, 2]), 8)


def a_loader(run, model, optimizer):
    run.batches(DataLoader(data()), 8)


def means_too_early(run, model, optimizer):
    for _ in run.epochs(1):
        for batch in run.batches(data(), 8):
            _ = batch.means


MISUSE = {
    leave_by_break: "inner loop was left early",
    leave_by_next: "inner loop was left early",
    leave_by_an_exception: "inner loop was left early",
    keep_the_iterator: "inner loop was left early",
    backward_outside: r"backward outside a pass: a gradient reached \d\.(weight|bias)",
    list_first: "backward outside a pass",
    step_inside: r"SGD\.step\(\) in a pass: 0\.weight would have changed",
    change_inside: r"parameter 2\.bias changed in a pass",
    zero_inside: r"zero_grad\(\) in a pass",
    zero_the_model_inside: r"zero_grad\(\) in a pass",
    swallow: r"SGD\.step\(\) in a pass",
    no_inner_loop: "step 0 ended without its inner loop",
    batch_of_before: "looped over after its step",
    two_open: "open at once",
    outside_of_epochs: r"outside of run\.epochs",
    more_after_the_end: "after the end of training",
    epochs_twice: "called twice",
    an_epoch_without_batches: "ended before its first step: .* run.loader",
    prepare_late: "prepare and keep everything before",
    a_new_layer: r"parameter 3\.weight was added after prepare",
    an_iterator: "map-style.*IterableDataset",
    a_loader: "pass loader.dataset",
    means_too_early: "read it in the outer body",
}


@pytest.mark.parametrize("misuse", MISUSE, ids=lambda misuse: misuse.__name__)
def test_misuse_of_the_loops_raises_an_explanatory_error(alone, misuse):
    run = alone()
    model, optimizer = trained(run)
    with pytest.raises(LoopError, match=MISUSE[misuse]):
        misuse(run, model, optimizer)


def test_a_zero_batch_size_an_empty_dataset_and_negative_epochs_are_refused(alone):
    run = alone()
    trained(run)
    with pytest.raises(ConfigurationError, match="at least 1"):
        run.batches(data(), 0)
    with pytest.raises(ConfigurationError, match="empty"):
        run.batches(ConcatDataset([data(0)]) if False else TensorDataset(torch.zeros(0, 3)), 8)
    with pytest.raises(ConfigurationError, match="number of epochs"):
        run.epochs(-1)


def test_stepping_a_second_optimizer_inside_a_pass_raises_an_error_with_advice_for_gans(alone):
    run = alone()
    one, two = nn.Linear(3, 2), nn.Linear(3, 2)
    first, second = (torch.optim.SGD(m.parameters(), lr=0.1) for m in (one, two))
    run.prepare(one, two, first, second)
    with pytest.raises(LoopError, match=r"1:weight would have changed.*GAN"):
        for _ in run.epochs(1):
            for batch in run.batches(data(), 8):
                for x, _ in batch:
                    two(x).sum().backward()
                    second.step()


@pytest.mark.parametrize("sync", ["topk", "powersgd", "quantized"])
def test_sparse_gradients_are_refused_if_the_sync_strategy_does_more_than_average_them(alone, sync):
    run = alone(sync=sync)
    model = nn.Embedding(24, 2, sparse=True)
    run.prepare(model)
    with pytest.raises(ConfigurationError, match=rf"gradient of weight is sparse.*--sync {sync}.*sparse=False"):
        for _ in run.epochs(1):
            for batch in run.batches(TensorDataset(torch.arange(24)), 8):
                for (index,) in batch:
                    model(index).sum().backward()


# ---------------------------------------------------------------- where a framework's own checkpoint stands


def read_by(run, **options):
    """The samples of each epoch, in the order in which they are read."""
    model, optimizer = trained(run)
    numbers, found = TensorDataset(torch.arange(20), torch.zeros(20, 3)), {}
    for epoch in run.epochs(3, loss_per_shard=True, **options):
        for batch in run.batches(numbers, 8):
            for index, x in batch:
                assert index.tolist() == [numbers[i][0] for i in batch_of(run, batch)]
                found.setdefault(epoch, []).extend(index.tolist())
                model(x).sum().backward()
            optimizer.zero_grad()
    return found


def batch_of(run, batch):
    samples = run._session.loops.position.loader.whole(run._session.loops.position.start)
    assert len(samples) == batch.size
    return [samples[position] for position in batch.part]


def test_a_new_job_can_start_at_a_given_epoch_and_sample(alone):
    whole, late = read_by(alone()), read_by(alone(), start=1, samples_read=8)
    assert late == {1: whole[1][8:], 2: whole[2]}


def test_the_start_epoch_must_be_a_whole_number(alone):
    assert [type(epoch) for epoch in read_by(alone(), start=1.0)] == [int, int], "as other trainers have stored it"
    with pytest.raises(ConfigurationError, match=r"run.epochs\(start=1.5\): give a whole number"):
        alone().epochs(3, start=1.5)


class Backwards(torch.utils.data.Sampler):
    """Its order follows from the epoch."""

    epoch = None

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 20

    def __iter__(self):
        return iter([(index + self.epoch) % 20 for index in reversed(range(20))])


def test_orch_calls_set_epoch_on_a_custom_sampler_and_still_lets_workers_join_in_mid_epoch(alone):
    run, found = alone(), []
    model, optimizer = trained(run)
    numbers, sampler = TensorDataset(torch.arange(20), torch.zeros(20, 3)), Backwards()
    for _ in run.epochs(2, loss_per_shard=True):
        for batch in run.batches(numbers, 8, sampler=sampler):
            for index, x in batch:
                found += index.tolist()
                model(x).sum().backward()
            optimizer.zero_grad()
    assert found == [*reversed(range(20)), 0, *reversed(range(1, 20))]
    assert not run._session.steps.history.irregular
