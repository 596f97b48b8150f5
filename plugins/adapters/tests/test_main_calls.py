"""Tests of how long a worker waits for the main worker before training."""

import importlib
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from orch_core.contracts.cluster_state import IncarnationState
from orch_core.contracts.errors import LoopError
from orch_runtime.protocol.worker.main_readiness import main_prepares
from tests.protocol.test_next_cluster_state import A, B, running

main_first = importlib.import_module("orch_adapters.main_calls")


class Session(SimpleNamespace):
    """A worker that counts how often it has to wait. The main worker is ready to train after the first wait."""

    outputs = SimpleNamespace(note_barrier=lambda: None)
    waits = 0
    is_forked = False
    restarts = 0
    main_prepares = True

    def sleep(self, seconds):
        self.waits, self.main_prepares = self.waits + 1, False

    def refuse(self, text):
        raise LoopError(text)

    def report_activity(self, activity):
        pass


@pytest.fixture
def waits(tmp_path, monkeypatch):
    """Run `script(argument)` on the main worker and then on another one. Return whether that one had to wait."""

    def run(script, *arguments, shares_folder=True):
        decisions = SimpleNamespace(follow_main={}.setdefault)
        for number, argument in enumerate(arguments):
            folder = tmp_path if shares_folder else tmp_path / f"host-{number}"
            session = Session(is_main=not number, folder=folder, started_at=1.0, is_in_setup=True, decisions=decisions)
            monkeypatch.setattr(main_first, "adapter_session", lambda session=session: session)
            monkeypatch.setattr(main_first, "time", session)
            monkeypatch.setattr(main_first, "_visits", Counter())
            script(argument)
        return bool(session.waits)

    return run


def cache(name):
    main_first.wait_for_main()


def cache_all(names):
    for name in names:
        cache(name)


def test_before_training_a_worker_passes_a_barrier_at_once_if_rank_0_has_already_passed_it(waits):
    assert not waits(cache_all, ["train", "eval", "eval"], ["train", "eval", "eval"])


def test_a_worker_waits_at_its_second_call_of_a_barrier_if_rank_0_has_called_it_only_once(waits):
    assert waits(cache_all, ["train"], ["train", "train"])


def test_before_training_a_worker_waits_at_a_barrier_if_rank_0_has_only_passed_a_different_one(waits):
    assert waits(cache_all, ["train"], ["eval"])


@pytest.mark.parametrize("barrier", [cache, main_first.from_main])
@pytest.mark.parametrize(("restarts", "has_to_wait"), [([0, 1], True), ([1, 1], False)])
def test_after_a_restart_of_all_workers_rank_0_must_pass_a_barrier_again(waits, barrier, restarts, has_to_wait):
    def script(number):
        main_first.adapter_session().restarts = number
        barrier("train")

    assert [waits(script, *numbers) for numbers in ([0, 0], restarts)] == [False, has_to_wait]


def test_a_broadcast_delivers_rank_0s_value_but_workers_keep_their_own_if_it_is_unserializable(waits):
    got, own = [], object()
    waits(
        lambda values: got.append([main_first.from_main(value) for value in values]),
        ["first", object()],
        ["second", own],
    )
    assert got[1] == ["first", own]


def test_a_broadcast_reaches_a_host_without_the_jobs_folder(waits):
    got = []
    waits(lambda value: got.append(main_first.from_main(value)), ["run-1"], [None], shares_folder=False)
    assert got == [["run-1"]] * 2


def test_a_large_broadcast_ends_the_job_if_it_would_change_the_value_on_a_host_without_the_jobs_folder(waits):
    waits(main_first.from_main, [1] * 5000, [1] * 5000, shares_folder=False)
    with pytest.raises(LoopError, match="too large to reach a host that lacks the job's folder"):
        waits(lambda value: main_first.from_main(value), [1] * 5000, [2] * 5000, shares_folder=False)


@pytest.mark.parametrize(
    ("state", "has_view", "expected"),
    [
        (IncarnationState.STARTING, False, True),
        (IncarnationState.STARTING, True, True),
        (IncarnationState.READY, False, False),
        (IncarnationState.MEMBER, True, False),
        (IncarnationState.GONE, False, True),
        (IncarnationState.GONE, True, False),
    ],
)
def test_barriers_before_training_block_only_while_the_rank_0_worker_is_starting_or_about_to_start(
    state, has_view, expected
):
    job = running(A, B).cluster_state
    job = replace(job, places=(replace(job.places[0], state=state), job.places[1]), views=job.views * has_view)
    assert main_prepares(job) is expected
    assert not main_prepares(replace(job, drained=("w0",)))
    assert not main_prepares(replace(job, stop="stopped"))
