"""Code that splits data by rank reads what it reads under plain Python, or the job stops."""

import os
import random
import subprocess
import sys
import textwrap

import pytest
import torch

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.internals import split_by_rank
from orch_testing.polling import hang_limit
from plugins.streams.tests.sources import Numbers, Unrepeatable, Whole
from plugins.streams.tests.test_stream_loader import batches_of, plain, script_with
from tests.worker.loops.threaded_job import Job, strategy

__all__ = ["strategy"]  # a fixture

HANG_S = hang_limit(120)


def own_rank():
    return int(os.environ.get("RANK", "0")) + int(os.environ.get("LOCAL_RANK", "0"))


class ByRank(Numbers):
    def __iter__(self):
        return (number for number in super().__iter__() if number % 1 == own_rank())

    def __len__(self):
        return len(self.all[own_rank() :])


class IndexedByRank:
    def __getitem__(self, index):
        return index + own_rank()

    def __len__(self):
        return 47


def collate_by_rank(samples):
    return torch.tensor(samples) + own_rank()


@pytest.mark.parametrize(
    ("dataset", "processes"), [(ByRank(47), 0), (ByRank(47), 1), (IndexedByRank(), 0), (IndexedByRank(), 1)]
)
def test_a_data_set_is_read_as_by_rank_0(alone, monkeypatch, capsys, dataset, processes):
    expected = plain(dataset, 10)
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("LOCAL_RANK", "2")
    options = {"num_workers": processes, "shuffle": False, "collate_fn": collate_by_rank}
    assert batches_of(alone(shards=3), dataset, 10, **options) == expected
    assert (own_rank(), capsys.readouterr().err) == (4, "")


def test_a_rank_in_a_world_that_the_script_has_set_up_stays(monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with split_by_rank.as_zero():
        assert os.environ["RANK"] == "1"


SPLITS = """
    import multiprocessing
    import os
    import datasets
    from datasets.distributed import split_dataset_by_node
    from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

    class Rows(IterableDataset):
        def __iter__(self):
            yield from range(int(os.environ.get("RANK", "0")), 4)

    multiprocessing.set_start_method("fork")  # no other process can import the class above
    rank = int(os.environ.get("RANK", "0"))
    table = datasets.Dataset.from_dict({"id": range(8)})
    for rows in (table, table.to_iterable_dataset(4)):
        print([row["id"] for row in split_dataset_by_node(rows, rank, world_size=1)])
        print([row["id"] for row in rows.shard(1, index=rank)])
        print([row["id"] for row in rows.shard(num_shards=2, index=1)])
    print(list(DistributedSampler(table, num_replicas=1, rank=rank)), list(DistributedSampler(table, 2, 1)))
    for processes in (0, 1):
        print([batch.tolist() for batch in DataLoader(Rows(), 2, num_workers=processes)])
    print("rank", os.environ.get("RANK", "0"))
"""


@pytest.mark.slow
def test_libraries_split_as_for_process_0_of_1(start):
    pytest.importorskip("datasets")
    worker = start(SPLITS)
    command = [sys.executable, "-c", textwrap.dedent(SPLITS)]
    expected = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True).stdout
    assert worker.communicate(timeout=HANG_S)[0] == expected.replace("rank 0", "rank 1")


def test_a_package_of_the_script_may_be_named_datasets(monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets.distributed", own := type(sys)("datasets.distributed"))
    split_by_rank.install(lambda name, act: name == "datasets.distributed" and act())
    assert not hasattr(own, "split_dataset_by_node")


def stops_before_any_pass(make, message):
    passes = []

    def script(run, happened):
        try:
            script_with(make(run._session.setting.place))(run, lambda what, run: passes.append(what))
        finally:
            run._session.steps._links.to_others.close()  # a real worker's process would end

    job = Job(["w0.1", "w1.1"], script=script)
    with pytest.raises(ConfigurationError, match=message):
        job.finish()
    for worker in job.workers.values():
        worker.join(HANG_S)
    assert not passes


@pytest.mark.parametrize(
    "make",
    [lambda place: Numbers(64, place), lambda place: Whole(64, place), lambda place: Numbers(0 if place else 64)],
)
def test_a_stream_that_has_captured_the_rank_stops_the_job_before_its_first_step(make):
    stops_before_any_pass(make, "do not split or seed it by the process's rank")


class ShuffledAnew(Whole):
    def __iter__(self):
        samples = [*super().__iter__()]
        return iter(random.SystemRandom().sample(samples, len(samples)))


@pytest.mark.parametrize("kind", [Unrepeatable, ShuffledAnew])
def test_a_stream_that_never_repeats_itself_stops_the_job_before_its_first_step(kind):
    stops_before_any_pass(lambda place: kind(60), "has given other samples when a lane was read again")
