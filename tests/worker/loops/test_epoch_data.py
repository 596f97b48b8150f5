"""Each loop reads a data set that the script changes as a DataLoader would.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import os

import pytest
import torch
from torch.utils.data import IterableDataset, get_worker_info

EPOCHS = 3


class Goals:
    goal = 0
    length = 4

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.goal, index, os.getpid()


class GoalStream(IterableDataset):
    goal = 0

    def __iter__(self):
        return ((self.goal, index, os.getpid()) for index in range(4))


@pytest.fixture
def run(alone):
    run = alone(shards=1)
    run.prepare(model := torch.nn.Linear(1, 1), torch.optim.SGD(model.parameters(), 0.1))
    return run


def read(run, loader, column=0):
    """Train on `loader`, and return one column of its samples."""
    seen = []
    for columns in loader:
        run._session.prepared.parameters[0].sum().backward()
        seen += columns[column].tolist()
    return seen


def read_batches(batches, column=0):
    return [value for batch in batches for columns in batch for value in columns[column].tolist()]


@pytest.mark.parametrize("kind", [Goals, GoalStream])
def test_every_loop_over_one_loader_with_processes_reads_the_data_set_as_it_is_then(run, kind):
    data = kind()
    loader = run.loader(data, 2, num_workers=1)
    seen = []
    for _ in run.epochs(2):
        for _ in range(2):
            data.goal += 1
            seen.append({*read(run, loader)})
    assert seen == [{1}, {2}, {3}, {4}]


def test_batches_evaluations_and_loops_under_no_grad_follow_the_data_set_and_its_length(run):
    data = Goals()
    batches = run.batches(data, 2, num_workers=1)
    evaluation = run.evaluate(data, 2, num_workers=1)
    loader = run.loader(data, 2, num_workers=1)
    for epoch in run.epochs(EPOCHS):
        data.goal = epoch
        data.length += 1
        assert read_batches(batches) == [epoch] * data.length
        assert read_batches([evaluation]) == [epoch] * data.length
        with torch.no_grad():
            assert read_batches([loader]) == [epoch] * data.length


def test_the_processes_of_each_epoch_get_another_seed(run):
    def take_seed(_):
        get_worker_info().dataset.goal = get_worker_info().seed

    loader = run.loader(Goals(), 2, num_workers=1, worker_init_fn=take_seed)
    assert len({seed for _ in run.epochs(EPOCHS) for seed in read(run, loader)}) == EPOCHS


def test_persistent_processes_belong_to_their_loader_and_keep_their_copy_of_the_data_set(run):
    data = Goals()
    kept = run.loader(data, 2, num_workers=1, persistent_workers=True)
    for epoch in run.epochs(EPOCHS):
        data.goal = epoch
        assert {*read(run, kept)} == {0}
        assert {*read(run, run.loader(data, 2, num_workers=1, persistent_workers=True))} == {epoch}
    kept._loader.get().close()


def test_repeated_calls_of_batches_share_persistent_processes(run):
    data = Goals()
    options = {"num_workers": 1, "persistent_workers": True}
    pids = {pid for _ in run.epochs(EPOCHS) for pid in read_batches(run.batches(data, 2, **options), column=2)}
    assert len(pids) == 1


def test_persistent_processes_do_not_pass_prefetched_samples_on_to_the_next_loop(run):
    data = Goals()
    data.length = 12
    loader = run.loader(data, 2, shuffle=True, num_workers=2, persistent_workers=True)
    for _ in run.epochs(1):
        for _ in loader:
            run._session.prepared.parameters[0].sum().backward()
            break
        assert sorted(read(run, loader, column=1)) == [*range(12)]
