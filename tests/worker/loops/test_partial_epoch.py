"""A job that is stopped within an epoch and goes on there in other batches reads every sample of it exactly once."""

import shutil
from collections import Counter
from copy import replace
from itertools import chain
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler, Subset, TensorDataset

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.job import NEWEST
from orch_runtime.worker.data.sampling import Sampling
from orch_runtime.worker.diagnostics.reproducibility import REPEATED_EPOCH
from orch_runtime.worker.resume.partial_epoch import PartialEpoch, next_start
from tests.support.records import Notes, Record

NUMBERS = TensorDataset(torch.arange(20))
WITHIN = Path(__file__).parents[2] / "stored" / "aa0622f" / "within-an-epoch"
EPOCH = 1

# ---------------------------------------------------------------- orders and places alone

how = st.sampled_from(["shuffled", "in order", "sampler", "batch sampler"])


def sampling(how: str, samples: int, batch_size: int, *, drop_last: bool = False) -> Sampling:
    match how:
        case "sampler":
            return Sampling(samples, batch_size, drop_last=drop_last, sampler=RandomSampler(range(samples)))
        case "batch sampler":
            own = BatchSampler(RandomSampler(range(samples)), batch_size, drop_last)
            return Sampling(samples, 1, batch_sampler=own).unbatched
        case _:
            return Sampling(samples, batch_size, shuffle=how == "shuffled", drop_last=drop_last)


def read(by: Sampling, left: Cursor, training: Training | None, most: int) -> tuple[list[int], Cursor, Training]:
    """What a run reads that makes `most` batches or ends with the epoch, and where it leaves that."""
    order, read = by.order(7, EPOCH), []
    start = 0 if training is None else next_start(order, by, PartialEpoch(left, training))
    assert start is not None
    while most and (batch := order.batch(start)):
        read += [int(sample) for sample in order.samples[batch.start : batch.stop]]
        start, most = batch.stop, most - 1
    place = Cursor(1, EPOCH, reads=order.checksum, offset=start, size=len(order.batch(start)))
    return read, place, Training(3, len(order.samples), order.usual, order.drop_last)


@given(how, st.integers(1, 60), st.lists(st.tuples(st.integers(1, 70), st.integers(0, 5)), max_size=6))
def test_every_sample_is_read_once_however_often_the_batch_size_changes(how, samples, runs):
    found, place, training = [], Cursor(1, EPOCH), None
    for batch_size, most in [*runs, (7, samples)]:
        new, place, training = read(sampling(how, samples, batch_size), place, training, most)
        found += new
    assert sorted(found) == list(range(samples))


@given(how, st.integers(1, 60), st.integers(1, 20), st.integers(1, 20), st.integers(0, 5), st.booleans())
def test_samples_are_dropped_only_at_the_end_of_an_epoch_and_only_with_drop_last(how, samples, one, other, most, first):
    """`first`: the first run leaves out a short last batch; otherwise the second one does."""
    size = min(one, samples)
    before, place, training = read(sampling(how, samples, size, drop_last=first), Cursor(1, EPOCH), None, most)
    size = min(other, samples)
    after, _, _ = read(sampling(how, samples, size, drop_last=not first), place, training, samples)
    whole = sampling(how, samples, 1).order(7, EPOCH).samples
    assert before + after == list(whole)[: len(before + after)]
    assert samples - len(before + after) < (one if first else other)


@given(how, how, st.integers(2, 40), st.integers(2, 40), st.integers(1, 39))
def test_a_resumed_epoch_restarts_if_and_only_if_its_sample_order_has_changed(one, other, before, now, done):
    batch_size = min(done, before - 1)
    _, place, training = read(sampling(one, before, batch_size), Cursor(1, EPOCH), None, 1)
    by = sampling(other, now, 3)
    same = before == now and (one == other or {one, other} == {"sampler", "batch sampler"})
    assert next_start(by.order(7, EPOCH), by, PartialEpoch(place, training)) == (batch_size if same else None)


@given(how, how, st.integers(1, 40), st.integers(1, 40), st.integers(1, 50), st.booleans())
def test_a_resume_does_not_repeat_a_completed_epoch_even_if_the_dataset_or_the_sample_order_has_changed(
    one, other, before, now, batch_size, drop_last
):
    batch_size = min(batch_size, before)
    _, place, training = read(sampling(one, before, batch_size, drop_last=drop_last), Cursor(1, EPOCH), None, before)
    by = sampling(other, now, 3)
    assert next_start(by.order(7, EPOCH), by, PartialEpoch(place, training)) == now


@pytest.mark.parametrize("one", ["shuffled", "in order", "sampler", "batch sampler"])
def test_a_new_seed_restarts_the_epoch_only_if_the_order_is_random(one):
    _, place, training = read(sampling(one, 20, 3), Cursor(1, EPOCH), None, 2)
    by = sampling(one, 20, 4)
    assert next_start(by.order(8, EPOCH), by, PartialEpoch(place, training)) == (6 if one == "in order" else None)


# ---------------------------------------------------------------- jobs


class Job:
    """Its runs continue each other, in one process."""

    def __init__(self, alone, folder: Path) -> None:
        self._alone, self._folder = alone, folder
        self.resumes = False

    def begin(self, **spec):
        """The next run, and its model."""
        kept = {"checkpoint": str(self._folder), "resume": (NEWEST,) if self.resumes else ()}
        self.last, self.resumes = self._alone(shards=1, **kept, **spec), True
        model = nn.Linear(1, 1)
        self.last.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        return self.last

    def run(self, dataset, *, stop=None, epochs=3, steps=None, **options) -> dict[int, list[list[int]]]:
        """The batches that it reads, by epoch. `stop`: after so many steps of the job."""
        run, seen = self.begin(), Notes()
        for epoch in run.epochs(epochs) if steps is None else run.epochs(steps=steps):
            seen[epoch] = []
            for batch in run.batches(dataset, **options):
                seen[epoch].append([])
                for (index,) in batch:
                    seen[epoch][-1] += index.tolist()
                    run.log(one=1)
                if run.step + 1 == stop:
                    run.stop()
        return seen

    @property
    def done(self):
        return self.last._session._bridge.read().status.done


@pytest.fixture
def job(alone, tmp_path):
    return Job(alone, tmp_path)


def sizes(seen):
    return {epoch: [len(batch) for batch in batches] for epoch, batches in seen.items()}


def flat(*runs):
    """How often each sample was read, by epoch."""
    return {epoch: Counter(chain(*chain(*(run.get(epoch, ()) for run in runs)))) for epoch in {*chain(*runs)}}


ONCE = Counter(range(20))


@pytest.mark.parametrize("processes", [0, 2])
def test_a_job_resumes_in_mid_epoch_with_another_batch_size_each_time(job, processes):
    first = job.run(NUMBERS, num_workers=processes, batch_size=3, stop=9)
    second = job.run(NUMBERS, num_workers=processes, batch_size=4, stop=11)
    third = job.run(NUMBERS, num_workers=processes, batch_size=5)
    assert [sizes(first)[1], sizes(second), sizes(third)] == [[3, 3], {1: [4, 4]}, {1: [5, 1], 2: [5] * 4}]
    assert flat(first, second, third) == dict.fromkeys(range(3), ONCE)
    assert (job.done.steps, job.done.training.steps, job.done.cursor.samples) == (17, 17, 60)


OTHERS = {
    "shuffle": {"shuffle": False},
    "sampler": {"sampler": SequentialSampler(NUMBERS)},
    "batch-sampler": {"batch_sampler": [[*range(10)], [*range(10, 20)]]},
    "grown": {"dataset": TensorDataset(torch.arange(21))},
    "shrunk": {"dataset": TensorDataset(torch.arange(12))},
    "subset": {"dataset": Subset(TensorDataset(torch.arange(40)), range(20, 40))},
}


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
def test_an_epoch_restarts_with_a_message_if_its_samples_have_changed(job, capfd, other):
    options = {"dataset": NUMBERS, "batch_size": 3}
    job.run(**options, stop=9)
    assert "begins anew" not in capfd.readouterr().err
    again = job.run(**(options | other))
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("orch: epoch 1 begins anew, although 6 of its 20 samples were read before: ")
    every = Counter(int(i) for (i,) in other.get("dataset", NUMBERS))
    assert flat(again) == {1: every, 2: every}
    assert job.done.cursor.samples == 26 + 2 * every.total(), "what was read twice was read"
    assert (job.done.bit_exact, job.done.inexact) == (False, REPEATED_EPOCH)
    assert job.done.training.steps == job.done.steps or not job.done.training.regular


def test_a_resume_restarts_the_epoch_if_the_dataset_is_now_a_different_subset_of_the_same_size(job, capfd):
    whole = TensorDataset(torch.arange(40))
    job.run(Subset(whole, range(20)), batch_size=5, shuffle=False, stop=6)
    assert flat(job.run(Subset(whole, range(10, 30)), batch_size=5, shuffle=False))[1] == Counter(range(10, 30))
    assert "they now come in another order" in capfd.readouterr().err


def test_when_a_resume_restarts_an_epoch_its_logged_means_exclude_the_samples_from_before_the_restart(job):
    job.run(NUMBERS, batch_size=3, stop=9)
    job.run(NUMBERS, batch_size=3, shuffle=False, stop=10)
    assert job.last._session.steps.epoch.totals.rows == {"one": (3, 3)}


def test_a_job_with_a_step_limit_resumes_at_its_position_in_the_epoch(job):
    first = job.run(NUMBERS, batch_size=3, steps=9)
    assert flat(job.run(NUMBERS, batch_size=3, steps=9)) == {}
    second = job.run(NUMBERS, batch_size=7, steps=11)
    assert sizes(second) == {1: [7, 7]}
    assert flat(first, second) == dict.fromkeys(range(2), ONCE)


def test_an_epoch_with_two_batch_loops_resumes_inside_the_first_loop(job):
    def read(batch_size, stop=None):
        run, seen = job.begin(checkpoint_every_steps=1), Record()
        for _ in run.epochs(1):
            for dataset in (NUMBERS, TensorDataset(torch.arange(100, 110))):
                for batch in run.batches(dataset, batch_size):
                    seen.append([int(i) for (index,) in batch for i in index])
                    if run.step + 1 == stop:
                        run.stop()
        return seen

    before, after = read(3, stop=4), read(8)
    before = before[: job.last._session.steps.resumed_at]
    assert before
    assert sorted(chain(*before, *after)) == [*range(20), *range(100, 110)]


def test_len_of_batches_covers_the_whole_epoch_after_a_mid_epoch_resume(job):
    job.run(NUMBERS, batch_size=3, stop=9)
    run, lengths = job.begin(), []
    for _ in run.epochs(3):
        batches = run.batches(NUMBERS, 4)
        lengths.append(len(batches))
        for batch in batches:
            lengths.append(len(batches))
            for _ in batch:
                pass
    assert lengths == [5] * 11


# ---------------------------------------------------------------- checkpoints of commit aa0622f, which count batches

OLD = {
    "shuffled": (NUMBERS, {}),
    "sampler": (NUMBERS, {"sampler": RandomSampler(NUMBERS)}),
    "batch-sampler": (NUMBERS, {}),
    "subset": (Subset(NUMBERS, range(4, 18)), {}),
}
READ = {  # by the run that has written them, in epoch 1
    "shuffled": [12, 17, 15, 16, 11, 3, 9, 13, 1],
    "sampler": [16, 4, 17, 2, 3, 10, 13, 11, 14],
    "batch-sampler": [16, 4, 17, 2, 3, 10, 13, 11, 14],
    "subset": [16, 15, 7, 13, 17, 5, 10, 6, 9],
}


@pytest.mark.parametrize("batch_size", [3, 4])
@pytest.mark.parametrize("kind", OLD)
def test_a_checkpoint_of_an_older_release_resumes_at_the_right_sample(job, tmp_path, capfd, kind, batch_size):
    shutil.copytree(WITHIN / kind, tmp_path / "test")
    job.resumes = True
    dataset, options = OLD[kind]
    if kind == "batch-sampler":
        options = {"batch_sampler": BatchSampler(RandomSampler(NUMBERS), batch_size, drop_last=False)}
    seen = job.run(dataset, **({"batch_size": batch_size} | options))
    assert sizes(seen)[1][0] == batch_size
    assert Counter(READ[kind]) + flat(seen)[1] == Counter(int(i) for (i,) in dataset)
    assert "begins anew" not in capfd.readouterr().err


@pytest.mark.parametrize("same_seed", [True, False])
def test_a_checkpoint_of_an_older_release_restarts_its_epoch_if_the_seed_differs(same_seed):
    row = [1, 1, 3, 0, 29, 1631296206, 0]  # what "shuffled" has
    left = PartialEpoch(replace(Cursor.of(row), offset=9), Training(3, 20, 3), same_seed)
    by = Sampling(20, 4)
    assert next_start(by.order(7, 1), by, left) == (9 if same_seed else None)


def test_a_checkpoint_of_an_older_release_restarts_its_epoch_if_the_order_differs(job, tmp_path, capfd):
    shutil.copytree(WITHIN / "shuffled", tmp_path / "test")
    job.resumes = True
    assert flat(job.run(NUMBERS, batch_size=3, shuffle=False))[1] == ONCE
    assert "epoch 1 begins anew, although 9 of its 20 samples" in capfd.readouterr().err
