"""What is known of a loop for Accelerate before it trains: its epochs, the order of its data, and what cannot work."""

import sys
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from orch_core.contracts.errors import ConfigurationError
from orch_integration_transformers import refused_loops
from orch_integration_transformers.epochs import Watch, is_for_main
from orch_integration_transformers.items import count_items
from orch_integration_transformers.shuffled import Draws, options_of

LOADER = object()


def test_the_scripts_range_is_taken_only_for_the_loop_that_reads_prepared_data():
    def take(loop, found):
        if not any(value is LOADER for value in loop.values):
            return None
        assert loop.counters == {"steps", "updates"}
        return [found.stop]

    watch, seen, steps, updates, losses = Watch(take), [], 0, 0, 0
    accelerator = SimpleNamespace(sync_gradients=True)
    watch.begin(sys._getframe())
    try:
        assert isinstance(range(3), range)
        assert [index for index in range(3)] == [0, 1, 2]  # noqa: C416 - it is a call in a comprehension
        for index in range(2):
            seen.append(index)
        for epoch in range(7):
            seen.append((epoch, LOADER))
            steps += 1
            if accelerator.sync_gradients:
                updates += 1
            if steps > 5:
                losses += 1
    finally:
        watch.end()
    assert seen == [0, 1, (7, LOADER)]
    assert "range" not in globals()


def test_data_are_shuffled_as_on_one_process():
    training, other = DataLoader(range(20), 4, shuffle=True), DataLoader(range(3))
    torch.manual_seed(3)
    draws = Draws(torch.get_rng_state(), first=0, others=1)
    expected = []
    for _ in range(3):
        expected.append(torch.cat([*training]).tolist())
        list(other)
    sampler = options_of(training, draws)["sampler"]
    for epoch in (2, 0, 1):
        sampler.set_epoch(epoch)
        assert [*sampler] == expected[epoch]


def test_a_loss_is_a_mean_over_labels_that_count():
    labels = torch.tensor([[1, 2, -100], [3, -100, -100]])
    assert (count_items(labels, shifted=True), count_items(labels, shifted=False)) == (1, 3)
    assert count_items(torch.tensor([0, 1, 1]), shifted=True) == 3


def test_what_only_the_main_process_does_is_known():
    accelerator = SimpleNamespace(is_main_process=True)
    assert not is_for_main(sys._getframe())
    if accelerator.is_main_process:
        assert is_for_main(sys._getframe())


@pytest.mark.parametrize(
    ("options", "environment"),
    [({"deepspeed_plugin": object()}, {}), ({"fsdp_plugin": object()}, {}), ({}, {"ACCELERATE_USE_FSDP": "true"})],
)
def test_a_model_that_is_shared_out_is_refused_in_a_sentence(options, environment):
    with pytest.raises(ConfigurationError, match=r"^Accelerate cannot train on orch with \w+: it shares a model out"):
        refused_loops.check_accelerator(options, environment)


def test_whole_batches_and_strange_epochs_are_refused():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter([1])

    with pytest.raises(ConfigurationError, match="give the loader a batch_size"):
        refused_loops.check_data(DataLoader(Stream(), None))
    with pytest.raises(ConfigurationError, match="counts from 0 or more, by 1"):
        refused_loops.check_epochs(range(0, 10, 2))
    refused_loops.check_accelerator({"cpu": True, "fsdp_plugin": None}, {})
