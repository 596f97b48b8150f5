"""Streams that mix or split themselves give the rows of a plain DataLoader, or the job stops."""

from itertools import islice
from queue import Queue

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from orch_core.contracts.errors import ConfigurationError
from orch_streams import repeatability_checks
from orch_streams.reader import OPENING
from plugins.streams.tests.sources import Numbers, lane
from plugins.streams.tests.test_stream_loader import batches_of, kills, script_with
from tests.worker.loops import threaded_job
from tests.worker.loops.threaded_job import Job, door, joins, strategy

__all__ = ["door", "strategy"]  # fixtures

pytestmark = pytest.mark.filterwarnings("ignore")


def ids(rows):
    return torch.cat([torch.as_tensor(row["id"] if isinstance(row, dict) else row).flatten() for row in rows])


def plain_rows(dataset, processes=0):
    batches = DataLoader(dataset, 6, collate_fn=ids, num_workers=processes)
    return sorted(number for batch in batches for number in batch.tolist())


def orch_rows(run, dataset, processes=0, epochs=1):
    run.prepare(torch.nn.Linear(1, 1))
    found = []
    for _ in run.epochs(epochs):
        for batch in run.batches(dataset, 6, collate_fn=ids, num_workers=processes):
            found += [number for data in batch for number in data.tolist()]
    return sorted(found)


def check(alone, capsys, dataset, why, processes=0):
    """`why`: a part of the reason for fewer lanes; "" if the stream keeps a lane for each shard."""
    run = alone(shards=3)
    assert orch_rows(run, dataset, processes) == plain_rows(dataset, processes)
    said = [line for line in capsys.readouterr().err.splitlines() if "orch:" in line and "end early" not in line]
    assert [why in line for line in said] == [True] * bool(why)
    assert len(run._session.steps.history.stream.lanes) == (processes or 1) * (1 if why else 3)


# ---------------------------------------------------------------- datasets


def rows(start=0, stop=50, files=4):
    return pytest.importorskip("datasets").Dataset.from_dict({"id": range(start, stop)}).to_iterable_dataset(files)


def interleaved(stopping, files=(4, 3), **options):
    sources = [rows(0, 50, files[0]), rows(100, 141, files[1])]
    return pytest.importorskip("datasets").interleave_datasets(sources, stopping_strategy=stopping, **options)


def concatenated(*sources):
    return pytest.importorskip("datasets").concatenate_datasets(list(sources))


def by_node(dataset):
    return pytest.importorskip("datasets.distributed").split_dataset_by_node(dataset, 0, 3)


def pack(batch):
    return {"id": [batch["id"][at : at + 7] for at in range(0, len(batch["id"]) - 6, 7)]}


class SplitAgain(IterableDataset):
    def __init__(self, dataset):
        self.dataset = dataset

    def __iter__(self):
        mine, count = lane()
        return islice(self.dataset, mine, None, count)


ONCE = "all_exhausted_without_replacement"
OF_DATASETS = {
    "first_exhausted": (lambda: interleaved("first_exhausted"), "first_exhausted"),
    "all_exhausted": (lambda: interleaved("all_exhausted"), "all_exhausted"),
    "probabilities": (lambda: interleaved("first_exhausted", probabilities=[0.7, 0.3], seed=1), "first_exhausted"),
    "few files": (lambda: interleaved("first_exhausted", (4, 2)), "first_exhausted"),
    "once": (lambda: interleaved(ONCE), ""),
    "once, few files": (lambda: interleaved(ONCE, (4, 2), probabilities=[0.7, 0.3], seed=1), ""),
    "concatenated": (lambda: concatenated(rows(), rows(100, 141, 1)), ""),
    "packed": (lambda: rows().map(pack, batched=True), "changes the number of rows"),
    "packed inside": (lambda: concatenated(rows().map(pack, batched=True)), "changes the number of rows"),
    "tokenized": (lambda: rows().map(lambda batch: {"id": [2 * one for one in batch["id"]]}, batched=True), ""),
    "filtered": (lambda: rows().filter(lambda batch: [one % 3 > 0 for one in batch["id"]], batched=True), ""),
    "dropped": (lambda: rows().map(dict, batched=True, batch_size=7, drop_last_batch=True), "drop_last_batch"),
    "batch": (lambda: rows().batch(7), "changes the number of rows"),
    "batch, dropped": (lambda: rows().batch(7, drop_last_batch=True), "drop_last_batch"),
    "indices": (lambda: rows().filter(lambda row, at: at >= 10, with_indices=True), "with_indices"),
    "repeat": (lambda: rows().repeat(2), ""),
    "shard": (lambda: rows(files=8).shard(2, 1), ""),
    "shuffle": (lambda: rows().shuffle(seed=1, buffer_size=10), ""),
    "by node": (lambda: by_node(rows()), "split_dataset_by_node"),
    "split again": (lambda: SplitAgain(rows()), "both your code and the library"),
}


@pytest.mark.parametrize("name", OF_DATASETS)
def test_streams_of_datasets_give_the_rows_of_a_data_loader(alone, capsys, name):
    make, why = OF_DATASETS[name]
    check(alone, capsys, make(), why)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["first_exhausted", "packed"])
def test_with_loader_processes_they_get_a_lane_for_each(alone, capsys, name):
    make, why = OF_DATASETS[name]
    check(alone, capsys, make(), why, processes=2)


@pytest.mark.slow
def test_with_a_process_for_each_shard_nothing_is_read_twice_and_nothing_is_said(alone, capsys):
    run, dataset = alone(shards=2), rows(stop=56).map(pack, batched=True)
    assert orch_rows(run, dataset, 2) == plain_rows(dataset, 2)
    assert (len(run._session.steps.history.stream.lanes), capsys.readouterr().err) == (2, "")


class Trimmed(IterableDataset):
    def __init__(self):
        self.rows = rows(files=5).map(lambda batch: {"id": batch["id"][1:]}, batched=True)

    def __iter__(self):
        return (row["id"] for row in self.rows)


@pytest.mark.slow
@pytest.mark.parametrize("happened", [kills(0, "pass"), joins("w3.1", kills="w1.1", at=(7, "outer"))])
def test_deaths_and_joins_change_no_bit_when_a_survey_has_changed_the_lanes(door, happened):
    script = script_with(Trimmed())
    expected, _ = threaded_job.alone(script=script)
    done = Job(["w0.1", "w1.1", "w2.1"], script=script, happened=happened, door=door).finish()
    assert {(one.digest, one.steps, one.bit_exact) for one in done} == {(expected.digest, 20, True)}


# ---------------------------------------------------------------- WebDataset

OF_WEBDATASET = {
    "round robin": (lambda wds, tars: wds.RoundRobin([tars(0, 3), tars(4, 5)]), "shortest source"),
    "longest": (lambda wds, tars: wds.RoundRobin([tars(0, 3), tars(4, 5)], longest=True), ""),
    "random, longest": (lambda wds, tars: wds.RandomMix([tars(0, 3), tars(4, 5)], longest=True), ""),
    "one source whole": (
        lambda wds, tars: wds.RoundRobin([tars(0, 3), tars(4, 5, workersplitter=None)], longest=True),
        "lacks split_by_worker",
    ),
    "by node": (lambda wds, tars: tars(0, 5, nodesplitter=wds.split_by_node), ""),
    "twice": (lambda wds, tars: tars(0, 5, nodesplitter=wds.split_by_worker), "twice"),
    "with_epoch": (lambda wds, tars: tars(0, 1).with_epoch(30), "with_epoch"),
    "slice": (lambda wds, tars: tars(0, 5).slice(25), "slice()"),
    "rebatched": (lambda wds, tars: tars(0, 5).batched(7, partial=False).unbatched(), "partial=False"),
}


@pytest.fixture
def tars(tmp_path):
    wds = pytest.importorskip("webdataset")
    with wds.ShardWriter(str(tmp_path / "%d.tar"), maxcount=10, verbose=0) as writer:
        for number in range(60):
            writer.write({"__key__": str(number), "cls": number})

    def make(first, last, **options):
        urls = [str(tmp_path / f"{number}.tar") for number in range(first, last + 1)]
        return wds.WebDataset(urls, shardshuffle=False, **options).decode().to_tuple("cls")

    return make


@pytest.mark.parametrize("name", OF_WEBDATASET)
def test_streams_of_webdataset_give_the_rows_of_a_data_loader(alone, capsys, tars, name):
    make, why = OF_WEBDATASET[name]
    check(alone, capsys, make(pytest.importorskip("webdataset"), tars), why)


def test_a_random_mix_ends_only_when_one_source_has_given_all_its_samples(alone, tars):
    dataset = pytest.importorskip("webdataset").RandomMix([tars(0, 3), tars(4, 5)], [1, 9])
    assert orch_rows(alone(shards=3), dataset)[-20:] == plain_rows(dataset)[-20:] == list(range(40, 60))


# ---------------------------------------------------------------- written by hand


class EqualParts(Numbers):
    def __iter__(self):
        mine, count = lane()
        each = len(self.all) // count
        return iter(self.all[mine * each : (mine + 1) * each])


class Zipped(IterableDataset):
    def __iter__(self):
        mine, count = lane()
        sources = [[range(10), range(10, 20), range(20, 30)], [range(100, 130)]]
        own = [[number for file in files[mine::count] for number in file] for files in sources]
        return (number for pair in zip(*own, strict=False) for number in pair)


class HalfSplit(Numbers):
    def __iter__(self):
        yield from super().__iter__()
        yield from range(100, 110)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dataset", "processes"), [(EqualParts(47), 0), (EqualParts(47), 2), (Zipped(), 0), (HalfSplit(47), 0)]
)
def test_another_number_of_rows_than_in_a_data_loader_ends_the_job(alone, dataset, processes):
    run, plain = alone(shards=3), len(plain_rows(dataset, processes))
    with pytest.raises(ConfigurationError, match=f"but a DataLoader with num_workers={processes} reads {plain}: split"):
        orch_rows(run, dataset, processes)
    run._session.loops.position.loader.close()  # the readers would end with a job's process


def test_lanes_that_cannot_be_counted_are_compared_with_the_length(alone, monkeypatch):
    class Sized(EqualParts):
        def __len__(self):
            return 47

    monkeypatch.setattr(repeatability_checks, "COUNT_FOR_S", -1)
    with pytest.raises(ConfigurationError, match=r"had 45 samples together, but its len\(\) is 47"):
        batches_of(alone(shards=3), Sized(47), 6)


def test_a_split_that_leaves_nothing_gets_the_lanes_of_a_data_loader(alone, capsys):
    check(alone, capsys, EqualParts(2), "no samples in more lanes")


def test_a_split_that_loses_nothing_keeps_its_lanes(alone, capsys):
    check(alone, capsys, EqualParts(48), "")


def test_a_stream_that_is_too_long_to_count_is_named_unless_it_is_a_librarys(alone, capsys, monkeypatch):
    monkeypatch.setattr(repeatability_checks, "COUNT_FOR_S", -1)
    batches_of(alone(shards=3), EqualParts(47), 6)
    assert "had 45 samples together, and orch could not count" in capsys.readouterr().err
    check(alone, capsys, rows(), "")


class Queued(IterableDataset):
    def __init__(self):
        self.messages = Queue()
        for number in range(300):
            self.messages.put(number)

    def __iter__(self):
        return (self.messages.get_nowait() for _ in range(30 // lane()[1]))


def test_counting_does_not_use_up_a_queue(alone, capsys):
    dataset = Queued()
    assert orch_rows(alone(shards=3), dataset) == list(range(30))
    assert dataset.messages.qsize() == 270 - 2 * OPENING
    assert "could not count" in capsys.readouterr().err
