"""Tests that a reader which takes over a lane resumes at the next sample."""

import json
import threading
from collections import Counter
from itertools import islice

import pytest
import torch

import orch_core as orch
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.training import Lane
from orch_streams import stream_assignment
from orch_streams.isolated_stream import Stream
from orch_streams.lane_copies import copy_of
from orch_streams.reader import MARK_EVERY, PROOF, Reader, Request
from orch_streams.stream_assignment import Batching
from plugins.streams.tests.sources import Augmented, Numbers, Resumable, Unrepeatable, Whole

ROWS = 2400


def stream_of(dataset, count=2, epoch=0):
    return Stream(dataset, list, None, 0, seed=epoch, epoch=epoch, lanes=count)


def rest(reader, start):
    end = reader.answer(Request(start, start, start, 10**6)).report.seen
    return reader.answer(Request(start, end, end, end))


def taken_over(dataset, at):
    """The rest of a lane from its first reader, the answer of another one, and what that has begun with."""
    first = Reader(stream_of(dataset), 0, Lane())
    report = first.answer(Request(0, at, at, at + 1)).report
    [lane] = stream_assignment.informed(stream_assignment.beginning(0, 0, 1, Batching(1, 1)), [report]).lanes
    expected, Numbers.given = rest(first, at).data, 0
    return expected, rest(Reader(stream_of(dataset), 0, lane._replace(read=at)), at), lane


def everything(dataset, count, epoch=0):
    readers = [Reader(stream_of(dataset, count, epoch), number, Lane()) for number in range(count)]
    return [sample for reader in readers for sample in rest(reader, 0).data]


@pytest.mark.parametrize(
    "dataset",
    [
        Resumable(10_000),
        Augmented(10_000),
        orch.shuffled(Resumable(10_000), 100),
        orch.mixed([Resumable(1000), Resumable(4000, 1000), Resumable(10_000, 4000)], [3, 1, 2]),
        orch.shuffled(orch.mixed([Resumable(5000), Resumable(10_000, 5000)]), 7),
    ],
)
def test_with_a_state_little_is_read_again(dataset):
    expected, answer, _ = taken_over(dataset, 4000)
    assert (answer.data, answer.strayed, answer.remarks) == (expected, False, ())
    assert len(expected) == 1000
    assert Numbers.given <= 1000 + PROOF + MARK_EVERY + 5 * 100  # the rest, since a mark, and for a buffer


@pytest.mark.parametrize(
    "dataset", [Numbers(4000), orch.shuffled(Numbers(4000)), orch.mixed([Numbers(99), Whole(4000)])]
)
def test_without_one_samples_are_counted(dataset):
    expected, answer, _ = taken_over(dataset, 1500)
    assert (answer.data, answer.strayed, answer.remarks) == (expected, False, ())


class OneBehind(Resumable):
    def state_dict(self):
        return {"at": self.at - 1}


class Unsendable(Resumable):
    def state_dict(self):
        return {"lock": threading.Lock()}


@pytest.mark.parametrize(("kind", "said"), [(OneBehind, "does not go on where"), (Unsendable, "cannot be used")])
def test_a_state_that_is_wrong_loses_no_sample_and_is_named(kind, said):
    expected, answer, _ = taken_over(kind(4000), 1500)
    assert (answer.data, answer.strayed) == (expected, False)
    assert said in answer.remarks[0]


def test_a_stream_that_does_not_repeat_itself_is_noticed():
    assert taken_over(Unrepeatable(400), 100)[1].strayed


def test_one_that_has_become_shorter_is_refused():
    with pytest.raises(ConfigurationError, match="ends after 5 samples"):
        Reader(stream_of(Numbers(10)), 0, Lane(read=8, seen=20))


def test_a_copy_shares_models_and_what_cannot_be_copied():
    dataset = Numbers(3)
    dataset.lock, dataset.model, dataset.files = threading.Lock(), torch.nn.Linear(1, 1), [["a"]]
    copied = copy_of(dataset)
    assert (copied.lock, copied.model, copied.files) == (dataset.lock, dataset.model, dataset.files)
    assert copied.files[0] is not dataset.files[0]


def test_shuffled_gives_each_sample_once_in_an_order_of_its_epoch():
    first, second = (everything(orch.shuffled(Numbers(500), 50), 1, epoch) for epoch in (0, 1))
    assert sorted(first) == sorted(second) == list(range(500))
    assert first != second
    assert sum(abs(number - at) for at, number in enumerate(first)) / 500 > 15


def test_mixed_keeps_its_weights():
    dataset = orch.mixed([Numbers(3000), Numbers(6000, 3000)], [3, 1])
    assert sorted(everything(dataset, 3)) == list(range(6000))
    assert Counter(number < 3000 for number in islice(everything(dataset, 1), 2000))[True] == pytest.approx(
        1500, abs=80
    )


# ---------------------------------------------------------------- other people's


def from_files(folder, kind, files=4):
    datasets = pytest.importorskip("datasets")
    paths = [str(folder / f"{number}.{kind}") for number in range(files)]
    for number, path in enumerate(paths):
        rows = [{"id": one} for one in range(number, ROWS, files)]
        if kind == "json":
            (folder / path).write_text("\n".join(map(json.dumps, rows)))
        else:
            datasets.Dataset.from_list(rows).to_parquet(path)
    read = getattr(datasets.IterableDataset, f"from_{kind}")
    return read(paths, cache_dir=str(folder / "cache"))


def interleaved(rows):
    halves = [rows.filter(lambda row, odd=odd: row["id"] // 4 % 2 == odd) for odd in (0, 1)]
    interleave = pytest.importorskip("datasets").interleave_datasets
    return interleave(halves, [0.6, 0.4], seed=1, stopping_strategy="all_exhausted_without_replacement")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("kind", "change", "by_state"),
    [
        ("parquet", lambda rows: rows, True),
        ("json", lambda rows: rows.map(lambda batch: {"twice": [2 * one for one in batch["id"]]}, batched=True), True),
        ("parquet", lambda rows: rows.shuffle(seed=1, buffer_size=100), False),
        ("json", lambda rows: orch.shuffled(rows, 100), True),
        ("json", interleaved, True),
    ],
)
def test_streams_of_hugging_face(tmp_path, kind, change, by_state):
    dataset = change(from_files(tmp_path, kind))
    assert sorted(row["id"] for row in everything(dataset, 5)) == list(range(ROWS))
    expected, answer, lane = taken_over(dataset, 900)
    assert (answer.data, answer.strayed) == (expected, False)
    assert (bool(lane.mark.state), not answer.remarks) == (by_state, by_state)


@pytest.mark.filterwarnings("ignore")
def test_webdataset_with_fewer_files_than_lanes_and_its_own_shuffle(tmp_path):
    wds = pytest.importorskip("webdataset")
    with wds.ShardWriter(str(tmp_path / "%d.tar"), maxcount=50, verbose=0) as writer:
        for number in range(200):
            writer.write({"__key__": str(number), "cls": number})
    urls = str(tmp_path / "{0..3}.tar")
    dataset = wds.WebDataset(urls, shardshuffle=4).shuffle(30).decode().to_tuple("cls")
    first, second = (everything(dataset, 5, epoch) for epoch in (0, 1))
    assert sorted(first) == sorted(second) == [(number,) for number in range(200)]
    assert first != second
    endless = wds.WebDataset(urls, resampled=True).decode().to_tuple("cls").with_epoch(300)
    assert len(everything(endless, 7)) == 300
    for one in (dataset, endless):
        expected, answer, _ = taken_over(one, 70)
        assert (answer.data, answer.strayed) == (expected, False)
