"""Tests of which shard reads which samples of a stream, with fake readers that know only the lanes' lengths."""

from dataclasses import replace
from itertools import cycle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_streams import stream_assignment
from orch_streams.stream_assignment import Batching, Report

pytestmark = pytest.mark.slow

seeded = settings(derandomize=True, max_examples=150)
LENGTHS = st.lists(st.integers(0, 60), min_size=1, max_size=8)
BATCHINGS = st.builds(Batching, st.integers(1, 17), st.integers(1, 6), steady=st.booleans(), pairs=st.booleans())


def read(lengths, batchings, further=0):
    """Read a whole stream, using the next of `batchings` for each batch. Return the batches and the survey count."""

    def looked(progress, batch, numbers):
        sights = {number: progress.lanes[number].read + batch.sights[number] + further for number in numbers}
        found = [Report(number, min(lengths[number], to), lengths[number] < to, 0, 0) for number, to in sights.items()]
        return stream_assignment.informed(progress, found)

    progress, batches, surveys = stream_assignment.beginning(0, 0, len(lengths), batchings[0]), [], 0
    for batching in cycle(batchings):
        while (batch := stream_assignment.draw(progress, batching)).unseen:
            progress, surveys = looked(progress, batch, batch.unseen), surveys + 1
        if not batch.size:
            break
        batches.append(batch)
        progress = looked(batch.after, batch, {take.lane for take in batch.within(0, batch.size)})
    return batches, surveys


def samples(takes):
    return [(take.lane, at) for take in takes for at in range(take.start, take.stop)]


@seeded
@given(LENGTHS, st.lists(BATCHINGS, min_size=1, max_size=5))
def test_every_sample_is_read_once_however_shards_and_batch_sizes_change(lengths, batchings):
    found = [sample for batch in read(lengths, batchings)[0] for sample in samples(batch.takes)]
    assert sorted(found) == [(lane, at) for lane, length in enumerate(lengths) for at in range(length)]


@seeded
@given(LENGTHS, BATCHINGS, st.booleans())
def test_batches_do_not_depend_on_how_far_readers_have_looked(lengths, batching, drop_last):
    batchings = [replace(batching, drop_last=drop_last)]
    assert [b.takes for b in read(lengths, batchings)[0]] == [b.takes for b in read(lengths, batchings, 1000)[0]]


@seeded
@given(LENGTHS, BATCHINGS, st.booleans())
def test_the_last_batch_is_known_before_its_passes(lengths, batching, drop_last):
    batching = replace(batching, drop_last=drop_last)
    batches, _ = read(lengths, [batching])
    assert [batch for batch in batches if stream_assignment.is_last(batch, batching)] == batches[-1:]


@seeded
@given(st.integers(1, 200), st.integers(1, 17), st.integers(1, 6), st.booleans())
def test_a_stream_that_deals_its_samples_to_the_lanes_has_the_batches_of_one_process(count, size, shards, drop_last):
    batching = Batching(size, shards, drop_last)
    width = batching.filled
    batches, _ = read([len(range(lane, count, width)) for lane in range(width)], [batching])
    found = [sorted(at * width + lane for lane, at in samples(batch.takes)) for batch in batches]
    expected = [list(range(start, min(start + size, count))) for start in range(0, count, size)]
    assert found == [batch for batch in expected if len(batch) == size or not drop_last]


@seeded
@given(LENGTHS, BATCHINGS, st.integers(0, 17))
def test_a_batch_can_be_cut_anywhere(lengths, batching, at):
    for batch in read(lengths, [batching])[0]:
        assert samples(batch.within(0, at) + batch.within(at, 99)) == samples(batch.takes)


def test_one_file_fills_the_batches_of_all_shards():
    assert [batch.cuts for batch in read([30, 0, 0], [Batching(12, 3)])[0]] == [(0, 4, 8, 12)] * 2 + [(0, 2, 4, 6)]


def test_nobody_looks_for_a_far_place_for_the_sake_of_a_few_batches():
    batches, surveys = read([5000, 5200], [Batching(100, 2)])
    assert ([batch.size for batch in batches], surveys) == ([100] * 100 + [50] * 4, 1)


def test_but_for_many():
    sizes = [batch.size for batch in read([5000, 10_050], [Batching(100, 2)])[0]]
    assert sizes == [100] * 100 + [50] * 15 + [100] * 43


def test_batch_norm_gets_no_single_sample():
    batches, _ = read([9, 12], [Batching(8, 2, pairs=True)])
    assert [batch.cuts for batch in batches] == [(0, 4, 8), (0, 3, 7), (0, 2, 6)]


def test_a_loader_process_knows_what_it_will_be_asked_next():
    for count in (2, 3, 6):
        batching, turns = Batching(10, 3), max(1, count // 3)
        batches, _ = read([500] * count, [batching])
        for batch, later in zip(batches[:20], batches[turns:], strict=False):
            for shard, take in enumerate(later.takes):
                expected = take.start, take.stop, later.after.lanes[take.lane].read
                assert stream_assignment.next_take(batch, shard, batching) == expected
