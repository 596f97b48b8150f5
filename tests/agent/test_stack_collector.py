"""Tests that a stuck worker is asked for its stacks once, and that the dump is read when it is complete."""

from contextlib import closing

import pytest

from orch_core.contracts.cluster_state import Stuck
from orch_core.contracts.ids import Shard, Step, WorkerId
from orch_core.contracts.status import Note
from orch_runtime.agent import stack_collector
from orch_runtime.agent.stack_collector import ANSWER_S, SETTLE_S, StackCollector
from orch_runtime.local import stack_dumps
from orch_runtime.local.crash_note import NoteWriter

W = WorkerId("w1.1")
ENTRY = Stuck(W, Step(4), Shard(1), 1000.0, 10.0)
STACK = 'Thread 1 (most recent call first):\n  File "/home/me/t.py", line 3 in f\n'


class FakeChild:
    def __init__(self):
        self.pid, self.signals = 1, []

    def signal(self, number):
        self.signals.append(number)


@pytest.fixture
def child(monkeypatch):
    monkeypatch.setattr(stack_collector.stack_dumps, "answers", lambda pid: True)
    return FakeChild()


@pytest.fixture
def asked(tmp_path, child):
    """Provide a function that polls the collector at a given time, the list of received dumps, and the dump file."""
    heard = []
    one = StackCollector(tmp_path, lambda entry, told: heard.append((entry, told)))
    path = stack_dumps.path_of(tmp_path, W)
    path.parent.mkdir()
    path.write_text("of before")

    def look(now, *entries):
        return one.look(entries or (ENTRY,), {W: child}, now)

    return look, heard, path


def test_an_answer_is_taken_when_nothing_more_comes(asked, child):
    look, heard, path = asked
    assert look(0.0) == pytest.approx(SETTLE_S)
    path.write_text("of before" + STACK[:20])
    look(0.1)
    path.write_text("of before" + STACK)
    look(0.1 + SETTLE_S)
    assert not heard
    assert look(0.2 + 2 * SETTLE_S) is None
    ((entry, told),) = heard
    assert (entry, told.step, told.shard, told.frame, told.text) == (ENTRY, 4, 1, "t.py:3 in f", STACK.strip())
    look(10.0)
    assert len(heard) == len(child.signals) == 1


def test_no_answer_is_an_answer_after_a_while(asked):
    look, heard, _ = asked
    look(0.0)
    look(ANSWER_S - 0.01)
    assert not heard
    look(ANSWER_S)
    assert [told.text for _, told in heard] == [""]


def test_its_note_says_where_it_really_is(asked, tmp_path):
    look, heard, _ = asked
    with closing(NoteWriter(tmp_path / "notes" / W)) as notes:
        notes.write(Note(Step(5), Shard(2), (7,)))
        look(0.0)
        look(ANSWER_S)
    assert heard[0][1].note == Note(Step(5), Shard(2), (7,))


def test_another_place_is_another_question(asked, child):
    look, heard, _ = asked
    other = Stuck(W, Step(5), None, 1010.0, 10.0)
    look(0.0)
    look(ANSWER_S)
    look(20.0, other)
    look(20.0 + ANSWER_S, other)
    assert [(told.step, told.shard) for _, told in heard] == [(4, 1), (5, None)]
    assert len(child.signals) == 2


def test_who_would_die_of_the_signal_does_not_get_it(asked, child, monkeypatch):
    monkeypatch.setattr(stack_collector.stack_dumps, "answers", lambda pid: False)
    look, heard, _ = asked
    look(0.0)
    look(ANSWER_S)
    assert not child.signals
    assert heard


def test_workers_of_other_hosts_are_not_asked(asked, child):
    look, heard, _ = asked
    assert look(0.0, Stuck(WorkerId("w7.1"), Step(4), None, 1000.0, 10.0)) is None
    assert not child.signals
    assert not heard


IN_COLLECTIVE = STACK.replace("  File", '  File "/x/site-packages/torch/distributed/c10d.py", line 9 in wait\n  File')
ELSEWHERE = STACK.replace("line 3", "line 8")


@pytest.mark.parametrize(
    ("dumps", "frame"),
    [
        ((IN_COLLECTIVE, STACK), "t.py:3 in f (local rank 1)"),
        ((STACK, STACK, ELSEWHERE), "t.py:8 in f (local rank 2)"),  # on GPUs the others wait in the script
        ((IN_COLLECTIVE, STACK, STACK), "t.py:3 in f (local ranks 1, 2)"),
        ((IN_COLLECTIVE, ""), "an unknown line (local rank 1)"),
    ],
)
def test_of_several_processes_the_one_that_the_others_wait_for_is_named(tmp_path, child, dumps, frame):
    heard, names = [], [W, *(f"{W}:{rank}" for rank in range(1, len(dumps)))]
    collector = StackCollector(tmp_path, lambda _, stacks: heard.append(stacks), len(dumps))
    collector.look((ENTRY,), dict.fromkeys(names, child), 0.0)
    assert len(child.signals) == len(dumps)
    (tmp_path / "stacks").mkdir()
    for name, dump in zip(names, dumps, strict=True):
        stack_dumps.path_of(tmp_path, name).write_text(dump)
    collector.look((ENTRY,), dict.fromkeys(names, child), ANSWER_S)
    assert heard[0].frame == frame
    assert heard[0].text.count("Local rank") == len(dumps)
