"""A step skips large containers that stay unchanged, and every change to one is either tracked or named."""

import copy
from types import SimpleNamespace

import pytest

from orch_runtime.api.training import decode, encode
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.dormant_containers import QUIET_STEPS
from orch_runtime.worker.variables.object_changes import Snapshot
from orch_runtime.worker.variables.script_state import ScriptState
from orch_runtime.worker.variables.script_variables import ScriptObjects

CONTAINERS = {
    "objects": "data = [Row(label=n, ids=[n]) for n in range(100)]",
    "records": "data = {n: {'label': n, 'ids': [n]} for n in range(100)}",
    "names": "data = {str(n): n for n in range(300)}",
    "numbers": "data = [*range(1000)]",
    "set": "data = {str(n) for n in range(1000)}",
}
RESIZED = [
    ("objects", "data = None"),
    ("records", "data[100] = {'label': 5}"),
    ("records", "data = {0: {'label': 5}}"),
    ("names", "data['new'] = 1"),
    ("names", "del data['5']"),
    ("numbers", "data.append(5)"),
    ("numbers", "data.clear()"),
    ("set", "data.update(map(str, range(1000, 3000)))"),
]
EDITED = [
    ("objects", "data[5].label += 1"),
    ("objects", "data[5].ids.append(1)"),
    ("objects", "data[5].flag = True"),
    ("records", "data[5]['label'] += 1"),
    ("names", "data['5'] += 1"),
    ("numbers", "data[500] += 1"),
    ("set", "data.remove('5'); data.add('new')"),
]


class Script:
    def __init__(self, setup, steps=QUIET_STEPS + 1):
        self.variables = {"Row": SimpleNamespace, "total": 0}
        self.run(setup)
        self.warnings = []
        self.objects = ScriptObjects({"script": self.variables})
        self.state = ScriptState(self.objects, self.warnings.append)
        self.state.begin()
        for _ in range(steps):
            self.state.hold()

    def run(self, code):
        exec(code, self.variables)

    @property
    def data(self):
        return copy.deepcopy(self.variables["data"])

    @property
    def is_dormant(self):
        return ("script", "data") in self.state.hold().table.omitted


@pytest.mark.parametrize("kind", CONTAINERS)
def test_a_step_lists_nothing_inside_a_container_that_has_stayed_unchanged(kind):
    script = Script(f"{CONTAINERS[kind]}\nfor row in data: pass")
    snapshot = script.state.hold()
    script.run("total += 1")
    assert [*snapshot.changes()] == [("script", "total")]
    assert ("script", "data") in snapshot.table.omitted
    assert not [path for path in snapshot.table.entries if len(path) > 2]
    assert [*script.state.state_dict()["changes"]] == []
    assert not script.warnings


@pytest.mark.parametrize(("kind", "change"), RESIZED)
def test_a_pass_that_grows_or_replaces_a_dormant_container_is_undone_and_sent_like_any_other(kind, change):
    script, other = Script(CONTAINERS[kind]), Script(CONTAINERS[kind])
    before = script.data
    whole, quick = Snapshot(script.objects), script.state.hold()
    script.run(change)
    after = script.data
    changes = quick.changes()
    assert changes == whole.changes()
    quick.restore(changes)
    assert script.data == before
    assert not object_changes.apply(other.state.dormant.table_for(changes), changes)
    assert other.data == after
    assert not script.is_dormant
    assert not script.warnings


@pytest.mark.parametrize(("kind", "change"), RESIZED)
def test_growing_or_replacing_a_dormant_container_between_steps_gets_no_warning(kind, change):
    script = Script(CONTAINERS[kind])
    script.run(change)
    assert not script.is_dormant
    assert not script.warnings


@pytest.mark.parametrize(("kind", "change"), EDITED)
def test_an_edit_of_a_dormant_container_is_saved_and_named_and_later_ones_are_tracked(kind, change):
    script, joiner = Script(CONTAINERS[kind]), Script(CONTAINERS[kind], steps=0)
    script.run(change)
    assert script.is_dormant
    joiner.state.load_state_dict(decode(encode(script.state.state_dict())))
    assert joiner.data == script.data
    assert [text.split()[:3] for text in script.warnings] == [["data", "has", "changed"]]
    assert not any(script.is_dormant for _ in range(3 * QUIET_STEPS))


@pytest.mark.parametrize(("kind", "change"), EDITED)
def test_a_container_that_changes_in_its_first_steps_stays_tracked_without_a_warning(kind, change):
    script = Script(CONTAINERS[kind], steps=2)
    script.run(change)
    assert not any(script.is_dormant for _ in range(3 * QUIET_STEPS))
    assert not script.warnings


@pytest.mark.parametrize(("kind", "change"), RESIZED)
def test_a_state_from_a_step_that_has_resized_a_dormant_container_has_it_as_at_the_steps_start(kind, change):
    script, joiner = Script(CONTAINERS[kind]), Script(CONTAINERS[kind], steps=0)
    before = script.data
    script.run(change)
    joiner.state.load_state_dict(decode(encode(script.state.state_dict())))
    joiner.state.report_losses(pytest.fail)
    assert joiner.data == before


@pytest.mark.parametrize(("kind", "change"), EDITED)
def test_an_edit_that_a_trial_finds_is_not_taken_for_a_change_of_the_trials_step(kind, change):
    script, joiner = Script(CONTAINERS[kind]), Script(CONTAINERS[kind], steps=0)
    script.run(change)
    snapshot = script.state.hold()
    script.state.dormant.compare()
    assert snapshot.changes() == {}
    joiner.state.load_state_dict(decode(encode(script.state.state_dict())))
    assert joiner.data == script.data


def test_a_container_that_passes_change_stays_tracked_although_each_pass_is_undone():
    script = Script(CONTAINERS["names"], steps=1)
    script.objects.changing.add(("script", "data", ("5",)))
    assert not any(script.is_dormant for _ in range(3 * QUIET_STEPS))


def test_a_change_that_another_worker_reports_wakes_the_container():
    script = Script(CONTAINERS["names"])
    script.objects.changing.add(("script", "data", ("5",)))
    assert script.state.dormant.snapshot().before(("script", "data", ("5",))) == 5
    assert not script.warnings


def test_an_edit_between_two_loops_gets_no_warning_and_an_older_snapshot_sees_it():
    script = Script(CONTAINERS["objects"])
    older = script.state.hold()
    script.state.end_loop()
    script.run("data[5].label += 1")
    assert [*older.changes()] == [("script", "data", (5,), "label")]
    script.state.begin_loop()
    assert [script.is_dormant for _ in range(QUIET_STEPS + 1)] == [False] * QUIET_STEPS + [True]
    assert not script.warnings


def test_a_new_name_for_an_item_of_a_dormant_container_leads_to_the_same_item_on_other_workers():
    script, other = Script(CONTAINERS["objects"]), Script(CONTAINERS["objects"])
    snapshot = script.state.hold()
    script.run("chosen = data[7]")
    changes = snapshot.changes()
    assert not object_changes.apply(other.state.dormant.table_for(changes), changes)
    assert other.variables["chosen"] is other.variables["data"][7]


@pytest.mark.parametrize(
    "setup",
    [
        "data = [Row(**{f'a{n}': n for n in range(50)}) for _ in range(10)]",  # such as callbacks
        "data = [Row(label=n, ids=[n]) for n in range(100)]; data[0].counts = counts = {'n': 0}",
        "first = None; data = [Row(label=n, ids=[n]) for n in range(100)]; first = data[0]",
        "from torch import nn; data = [Row(label=n, ids=[n]) for n in range(100)]; data[0].net = nn.Identity()",
    ],
)
def test_a_container_with_working_objects_stays_tracked(setup):
    assert not Script(setup).is_dormant


def test_loading_a_state_is_no_change_by_the_script():
    script, joiner = Script(CONTAINERS["names"], steps=0), Script(CONTAINERS["names"])
    script.run("data['5'] += 1")
    joiner.state.load_state_dict(decode(encode(script.state.state_dict())))
    joiner.state.end_loop()
    assert joiner.data == script.data
    assert not joiner.warnings
