"""The loop over `run.steps`: the gradients of a plain loop that accumulates, on any number of workers."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.guard import ShardReport, StepReport
from orch_core.contracts.job import NEWEST
from orch_runtime.worker.diagnostics.port_mistakes import Mistake, PortMistakes
from tests.support.records import Record
from tests.worker.loops import threaded_job
from tests.worker.loops.threaded_job import STEPS, Job, door, initial, joins, same

MICRO = 13  # so that the five shards of a threaded job are unequal
__all__ = ["door"]


def get_batch(index, dtype=torch.float32):
    x = torch.randn(4, 5, generator=torch.Generator().manual_seed(index)).to(dtype)
    return x[:, :3], x[:, 3:]


def made(dtype=torch.float32):
    model = initial(nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))).to(dtype)
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def script(run, happened=lambda what, run: None, micro_batches=MICRO, dtype=torch.float32):
    (model, optimizer), losses = made(dtype), []
    run.prepare(model, optimizer)
    run.keep(losses=losses)
    for step in run.steps(STEPS, micro_batches=micro_batches):
        for index in step:
            happened("pass" if index % micro_batches == 0 else index % micro_batches, run)
            x, y = get_batch(index, dtype)
            loss = F.mse_loss(model(x), y)
            (loss / micro_batches).backward()
            run.log(loss=loss)
        happened("outer", run)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(step.means["loss"])
    return model, losses


def without_orch(micro_batches, dtype):
    (model, optimizer), losses = made(dtype), []
    for step in range(STEPS):
        total = 0.0
        for index in range(step * micro_batches, (step + 1) * micro_batches):
            x, y = get_batch(index, dtype)
            loss = F.mse_loss(model(x), y)
            (loss / micro_batches).backward()
            total += loss.item() / micro_batches
        optimizer.step()
        optimizer.zero_grad()
        losses.append(total)
    return model, losses


@pytest.fixture(scope="module")
def reference():
    return threaded_job.alone(script=script)


@pytest.mark.parametrize(
    ("shards", "micro_batches", "dtype", "tolerance"),
    [
        (1, 8, torch.float32, 0),
        (2, 8, torch.float32, 1e-6),
        (3, 8, torch.float32, 1e-6),
        (5, 2, torch.float32, 1e-6),
        (3, 8, torch.bfloat16, 3e-2),
    ],
)
def test_training_with_micro_batches_gives_the_weights_and_losses_of_plain_gradient_accumulation(
    alone, shards, micro_batches, dtype, tolerance
):
    model, losses = script(alone(shards=shards), micro_batches=micro_batches, dtype=dtype)
    expected, expected_losses = without_orch(micro_batches, dtype)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), atol=tolerance, rtol=0)
    assert losses == pytest.approx(expected_losses, abs=tolerance + 1e-12)


def test_a_micro_batch_has_the_same_random_numbers_with_any_number_of_shards(alone):
    def drawn(shards):
        run, found = alone(shards=shards), {}
        run.prepare(model := nn.Linear(1, 1))
        for step in run.steps(2, micro_batches=4):
            for index in step:
                found[index] = torch.rand(1).item()
                model(torch.ones(1)).backward()
        return found

    assert drawn(1) == drawn(3)
    assert len({*drawn(1).values()}) == 8


@pytest.mark.parametrize("position", ["pass", *range(1, MICRO), "outer"])
def test_a_death_at_any_micro_batch_does_not_change_the_result(reference, position):
    def dies(job, what, run):
        if (what, run.step) == (position, 5) and len(job.alive()) == 3:
            with job._lock:
                if len(job.alive()) == 3:
                    job.kill(run._session.setting.worker)

    job = Job(["w0.1", "w1.1", "w2.1"], script=script, happened=dies)
    same(job.finish(), reference)
    assert len(job.alive()) == 2


def test_a_worker_that_joins_during_a_micro_batch_loop_does_not_change_the_result(reference, door):
    job = Job(["w0.1", "w1.1"], script=script, happened=joins("w2.1"), door=door)
    same(job.finish(), reference)
    assert job.workers["w2.1"].history[1] == reference[1][1]


@pytest.mark.parametrize("place", ["before", "after"])
def test_a_job_that_left_its_micro_batch_loop_with_break_resumes_at_the_first_untrained_step(alone, tmp_path, place):
    def train(run, leaves_at=None):
        model, optimizer = made()
        run.prepare(model, optimizer)
        indices = Record()
        for step in run.steps(7, micro_batches=4):
            if (place, step.number) == ("before", leaves_at):
                break
            for index in step:
                indices.append(index)
                model(get_batch(index)[0]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if (place, step.number + 1) == ("after", leaves_at):
                break
        run._session.loops.settle()  # as at the script's end
        return model.state_dict(), sorted(indices)

    resumed = {"checkpoint": str(tmp_path), "resume": (NEWEST,)}
    assert train(alone(checkpoint=str(tmp_path)), 3)[1] == [*range(12)]
    weights, indices = train(alone(**resumed))
    assert indices == [*range(12, 28)]
    torch.testing.assert_close(weights, train(alone())[0], atol=0, rtol=0)


def skips(run, step, backward):
    pass


def repeats(run, step, backward):
    for _ in range(2):
        for _ in step:
            backward()


def weighs(run, step, backward):
    for _ in step:
        run.weigh(2)


@pytest.mark.parametrize(("body", "text"), [(skips, "exactly one"), (repeats, "exactly one"), (weighs, "scale the")])
def test_misuse_of_the_micro_batch_loop_raises_an_explanatory_error(alone, body, text):
    def train(run):
        run.prepare(model := nn.Linear(1, 1))
        for step in run.steps(2, micro_batches=4):
            body(run, step, lambda: model(torch.ones(1)).backward())

    with pytest.raises(LoopError, match=text):
        train(alone())


@pytest.mark.parametrize(("count", "micro_batches"), [(0, 1), (2.0, 1), (1, 0), (1, True), (1, 2**21)])
def test_invalid_step_and_micro_batch_counts_are_refused(alone, count, micro_batches):
    with pytest.raises(ConfigurationError, match="give the number of"):
        alone().steps(count, micro_batches=micro_batches)


@pytest.mark.parametrize(
    ("norms", "optimized", "expected"),
    [
        ([(1.5, 1.5)] * 9, "1" * 9, [Mistake.SAME_GRADIENT]),
        ([*[(1.5, 1.5)] * 4, (1.5, 2.0)] * 2, "1" * 10, []),
        ([(0.0, 0.0), (None, None)] * 5, "1" * 10, []),
        ([(1.0, 2.0)] * 12, "001" * 4, [Mistake.EXCHANGES]),
        ([(1.0, 2.0)] * 12, "000101111011", []),  # as under a GradScaler
    ],
)
def test_a_suspected_mistake_in_the_scripts_training_loop_is_reported_once_if_it_lasts_several_steps(
    monkeypatch, norms, optimized, expected
):
    found = []
    monkeypatch.setattr("orch_runtime.worker.diagnostics.port_mistakes.listeners", [found.append])
    mistakes = PortMistakes(lambda text: None)
    for pair, flag in zip(norms, optimized, strict=True):
        report = StepReport(0, 2, [ShardReport(shard, 0.5, None, norm, {}) for shard, norm in enumerate(pair)])
        mistakes.end_step(report, has_optimized=flag == "1")
    assert found == expected
