"""However a batch is cut, its loss is that of one process."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from orch_core.contracts.errors import ConfigurationError
from orch_integration_transformers.batches import TrainBatches
from orch_integration_transformers.losses import depends_on_items, scales

MICRO = 4
ROWS = [[1.0, 2.0], [3.0], [4.0, 6.0, 5.0], [7.0], [2.0, 2.0], [9.0, 1.0], [8.0], [5.0, 5.0], [6.0], [3.0, 4.0]]


def over_items(rows, items):
    return sum(map(sum, rows)) / items


def mean(rows, items):
    return sum(sum(row) / len(row) for row in rows) / len(rows)


def count(rows):
    return torch.tensor(float(sum(map(len, rows))))


def expected(loss, batch, *, adds_up):
    """As the Trainer has it on one process."""
    parts = [batch[start : start + MICRO] for start in range(0, len(batch), MICRO)]
    return sum(loss(part, float(count(batch))) for part in parts) / (1 if adds_up else len(parts))


def found(loss, batch, edges, *, adds_up):
    """As the workers have it, who compute the parts between `edges`."""
    loader = DataLoader(batch, MICRO, collate_fn=list)
    batches = TrainBatches(None, loader, micro_batches=3)
    total = weights = 0.0
    for start, stop in itertools.pairwise(edges):
        whole = SimpleNamespace(size=len(batch), part=range(start, stop))
        pieces = batches.pieces(whole, batch[start:stop])
        assert all(len(piece.inputs) <= MICRO for piece in pieces)
        items = count(batch[start:stop])
        kind = {"over_items": loss is over_items, "adds_up": adds_up}
        scale = scales(pieces, items, batches.micro_batches(whole), **kind)
        losses = [loss(piece.inputs, float(scale.items)) for piece in pieces]
        total += scale.weight * sum(map(float.__mul__, map(float, losses), scale.pieces))
        weights += scale.weight
    return total / weights


@pytest.mark.parametrize("edges", [[0, 10], [0, 5, 10], [0, 4, 7, 10], [0, 1, 2, 9, 10]])
@pytest.mark.parametrize(("loss", "adds_up"), [(over_items, True), (mean, True), (mean, False)])
def test_micro_batches_may_be_cut_anywhere(loss, adds_up, edges):
    assert found(loss, ROWS, edges, adds_up=adds_up) == pytest.approx(expected(loss, ROWS, adds_up=adds_up))


def test_a_part_without_anything_to_learn_from_does_not_count():
    loader = DataLoader(ROWS, len(ROWS), collate_fn=list)
    batches = TrainBatches(None, loader, micro_batches=1)
    pieces = batches.pieces(SimpleNamespace(size=10, part=range(3)), ROWS[:3])
    scale = scales(pieces, torch.tensor(0), 1, over_items=False, adds_up=True)
    assert scale.weight < 1e-6
    assert scale.items == 1  # the loss is 0, not undefined


def test_whether_a_loss_is_divided_by_the_number_of_items_is_found_out():
    total = torch.tensor(12.0)
    assert depends_on_items(lambda items: total / items + torch.rand(()), torch.tensor(3.0))
    assert not depends_on_items(lambda items: total + torch.rand(()), torch.tensor(3.0))


def test_a_short_last_micro_batch_is_left_out_if_the_script_says_so():
    batches = TrainBatches(None, DataLoader(range(23), MICRO, drop_last=True), micro_batches=2)
    assert (len(batches), batches.samples, batches.batch_size) == (3, 20, 8)


def test_a_stream_of_whole_batches_is_refused():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(3))

    with pytest.raises(ConfigurationError, match="batches of their own, which orch cannot share out"):
        TrainBatches(None, DataLoader(Stream(), None), micro_batches=1)
