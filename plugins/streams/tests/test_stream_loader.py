"""Tests of loops over streams: compared with a DataLoader, and in jobs whose workers join and die."""

import random

import pytest
import torch
from torch.utils.data import DataLoader

import orch_core as orch
from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, PluginError
from plugins.streams.tests.sources import Augmented, Numbers, Whole, lane
from tests.worker.loops import threaded_job
from tests.worker.loops.threaded_job import Job, door, initial, joins, strategy

pytestmark = pytest.mark.slow

__all__ = ["door", "strategy"]  # fixtures


def batches_of(run, dataset, size, *, epochs=1, iterations=1, skips=(), **options):
    """Return the samples of each step."""
    run.prepare(torch.nn.Linear(1, 1))
    found = []
    for _ in run.epochs(epochs) if isinstance(epochs, int) else run.epochs(**epochs):
        for batch in run.batches(dataset, size, **options):
            for _ in range(0 if batch.number in skips else iterations):
                found.append(sorted(number for data in batch for number in data.tolist()))
                assert batch.size == len(found[-1])
    return found


def plain(*args, **options):
    return [batch.tolist() for batch in DataLoader(*args, **options)]


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(("shards", "processes"), [(1, 0), (1, 2), (3, 0), (3, 1), (16, 0)])
def test_batches_are_those_of_a_data_loader(alone, shards, processes, drop_last):
    options = {"num_workers": processes, "drop_last": drop_last}
    assert batches_of(alone(shards=shards), Numbers(47), 10, epochs=2, **options) == 2 * plain(
        Numbers(47), 10, **options
    )


class OnlyAsks(Whole):
    def __iter__(self):
        lane()
        return super().__iter__()


@pytest.mark.parametrize("kind", [Whole, OnlyAsks])
def test_a_stream_that_does_not_split_itself_is_read_once_and_named(alone, capsys, kind):
    assert batches_of(alone(), kind(47), 10, epochs=2) == 2 * plain(kind(47), 10)
    said = capsys.readouterr().err
    assert said.count(f"{kind.__name__} does not split itself") == 1
    assert "info.id :: info.num_workers" in said


@pytest.mark.parametrize(
    ("dataset", "options"),
    [
        (orch.shuffled(Whole(47)), {}),
        (orch.shuffled(Whole(47)), {"num_workers": 1, "worker_init_fn": lambda number: None}),
        (Numbers(40) + Whole(47, 40), {}),
        (orch.mixed([Numbers(20), orch.shuffled(Whole(47, 20))]), {}),
    ],
)
def test_so_is_one_whose_lanes_would_begin_with_different_samples(alone, dataset, options):
    assert sorted(number for batch in batches_of(alone(), dataset, 10, **options) for number in batch) == list(
        range(47)
    )


@pytest.mark.filterwarnings("ignore")
def test_what_is_skipped_for_a_validation_is_not_trained_on(alone):
    rows = pytest.importorskip("datasets").Dataset.from_dict({"id": range(80)}).to_iterable_dataset(4).skip(20)
    found = batches_of(alone(), rows, 10, collate_fn=lambda rows: torch.tensor([row["id"] for row in rows]))
    assert found == plain(Numbers(80, 20), 10)


class ShufflesFirst(Numbers):
    def __iter__(self):
        mine, count = lane()
        return iter(random.sample(self.all, len(self.all))[mine::count])


class OwnGenerator(Numbers):
    def __init__(self, stop):
        super().__init__(stop)
        self.chance = random.Random(0)

    def __iter__(self):
        return (self.chance.random() + number for number in super().__iter__())


def test_a_stream_that_shuffles_before_it_splits_itself_gives_each_sample_once(alone, capsys):
    found = batches_of(alone(shards=3), ShufflesFirst(47), 10)
    assert sorted(number for batch in found for number in batch) == list(range(47))
    assert "it draws random numbers before its first sample" in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "said"), [(OwnGenerator, "changes its `chance`"), (Augmented, "")])
def test_what_may_differ_from_one_process_is_named(alone, capsys, kind, said):
    batches_of(alone(), kind(47), 10)
    assert [said in line for line in capsys.readouterr().err.splitlines()] == [True] * bool(said)


def test_an_iterator_that_all_lanes_would_move_is_refused(alone):
    dataset = Whole(0)
    dataset.all = (number for number in range(99))
    with pytest.raises(ConfigurationError, match="holds an open generator"):
        batches_of(alone(), dataset, 10)


def test_a_skipped_batch_and_a_break_after_the_last_step_leave_a_place_to_go_on_from(alone):
    run = alone()
    run.prepare(torch.nn.Linear(1, 1))
    for _ in run.epochs(steps=5):
        for batch in run.batches(Numbers(10**15), 8):
            if batch.number != 2 and list(batch) and run.step == 4:
                break
    history = run._session.steps.history
    assert (history.irregular, history.stream.read) == (False, 48)


def test_an_endless_one_ends_by_steps(alone):
    assert batches_of(alone(), Numbers(10**15), 8, epochs={"steps": 5}) == plain(Numbers(40), 8)


def test_a_job_may_begin_in_the_middle_and_skip_batches(alone):
    found = batches_of(alone(), Numbers(160), 8, epochs={"count": 1, "samples_read": 64}, skips=range(10, 15))
    assert found == [plain(Numbers(160), 8)[number] for number in (8, 9, 15, 16, 17, 18, 19)]


@pytest.mark.parametrize("processes", [0, 1])
def test_a_second_trip_has_the_same_samples_also_with_other_shards(alone, processes):
    found = batches_of(alone(shards=3, cuts=((3, 2), (7, 5))), Numbers(77), 10, iterations=2, num_workers=processes)
    assert found[::2] == found[1::2]
    assert sorted(number for batch in found[::2] for number in batch) == list(range(77))


@pytest.mark.parametrize("processes", [0, 2])
def test_an_error_of_the_data_set_names_the_sample(alone, processes):
    class Broken(Numbers):
        def __iter__(self):
            return (1 // (number - 60) for number in super().__iter__())

    run = alone(shards=1)
    with pytest.raises(ZeroDivisionError, match=r"sample \d0 in lane 0"):
        batches_of(run, Broken(99), 4, num_workers=processes)
    run._session.loops.position.loader.close()


def test_what_cannot_work_is_refused(alone):
    with pytest.raises(ConfigurationError, match="leave out `shuffle`"):
        alone().loader(Numbers(9), 3, shuffle=True)
    with pytest.raises(ConfigurationError, match="needs a batch_size"):
        alone().loader(Numbers(9), batch_size=None)
    with pytest.raises(ConfigurationError, match="gives 0 samples in epoch 0"):
        batches_of(alone(), Numbers(0), 3)


def test_without_this_plugin_a_stream_gives_the_command_that_installs_it(alone, monkeypatch):
    run = alone()
    monkeypatch.setattr(plugins, "installed", plugins.Plugins)
    with pytest.raises(PluginError, match=r"run pip install .*\[streams\]"):
        run.loader(Numbers(9), 3)


def test_its_length_is_known_if_the_data_set_knows_it(alone):
    class Sized(Numbers):
        def __len__(self):
            return 50

    assert len(alone().loader(DataLoader(Sized(47), 8))) == 7
    with pytest.raises(TypeError):
        len(alone().loader(Numbers(47), 8))
    assert batches_of(alone(), Sized(47), 8) == plain(Sized(47), 8)


@pytest.mark.parametrize("processes", [0, 2])
def test_without_gradients_each_worker_gets_everything(alone, processes):
    with torch.no_grad():
        assert [one.tolist() for one in alone().loader(Numbers(47), 10, num_workers=processes)] == plain(
            Numbers(47), 10
        )


# ---------------------------------------------------------------- several workers


def script_with(dataset, loops=1):
    def script(run, happened):
        model = initial(torch.nn.Embedding(64, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        run.prepare(model, optimizer)
        loader = run.loader(dataset, 10)
        for _ in run.epochs(4):
            for _ in range(loops):
                for number, ids in enumerate(loader):
                    happened("pass", run)
                    optimizer.zero_grad()
                    (model(ids) - number).square().mean().backward()
                    optimizer.step()
                    happened("outer", run)

    return script


def kills(step, where):
    def happened(job, what, run):
        if (run.step, what, run._session.setting.worker) == (step, where, "w1.1"):
            job.kill("w1.1")

    return happened


@pytest.mark.parametrize("loops", [1, 2])
@pytest.mark.parametrize(
    "happened",
    [
        kills(0, "pass"),
        kills(2, "pass"),
        kills(3, "outer"),
        joins("w3.1"),
        joins("w3.1", kills="w1.1", at=(7, "outer")),
    ],
)
def test_deaths_and_joins_change_no_bit(door, happened, loops):
    """After step 3 comes a survey."""
    script = script_with(Numbers(37), loops)
    expected, _ = threaded_job.alone(script=script)
    done = Job(["w0.1", "w1.1", "w2.1"], script=script, happened=happened, door=door).finish()
    assert {(one.digest, one.steps, one.bit_exact) for one in done} == {(expected.digest, 16 * loops, True)}
