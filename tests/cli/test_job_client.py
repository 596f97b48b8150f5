"""`orch scale`, `drain` and `evict`: what they send, and what they refuse."""

import pytest

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_runtime.agent import folder as folders
from orch_runtime.rpc import client

STATUS = {"version": 1, "workers": [{"id": "w0.1"}, {"id": "w1.3"}, {"id": "w10.1"}], "coordinators": [{"id": "c1"}]}


@pytest.fixture
def sent(folder, monkeypatch):
    """Provide a list that records every command sent to the leader of a fake running job."""
    commands = []
    monkeypatch.setattr(client, "inspect", lambda *_: STATUS)
    monkeypatch.setattr(client, "command", lambda _, __, name, args, **___: commands.append((name, dict(args))))
    return commands


@pytest.mark.parametrize(
    ("argv", "command"),
    [
        (["scale", "3"], ("scale", {"workers": "3"})),
        (["drain", "w1"], ("drain", {"worker": "w1.3", "replace": "no"})),
        (["drain", "w1.2", "--replace"], ("drain", {"worker": "w1.2", "replace": "yes"})),
        (["evict", "w1", "--dead"], ("evict", {"worker": "w1.3"})),
        (["evict", "--dead", "w7"], ("evict", {"worker": "w7"})),
        (["restore", "node17"], ("restore", {"host": "node17"})),
        (["evict", "c1", "--dead"], ("evict", {"coordinator": "c1"})),
        (["stop"], ("stop", {})),
    ],
)
def test_a_command_for_a_slot_is_sent_to_the_leader_with_the_id_of_the_slots_current_worker(sent, orch, argv, command):
    code, out, err = orch(*argv)
    assert (code, err) == (0, "")
    assert len(out.splitlines()) == 1
    assert sent == [command]


@pytest.mark.parametrize(
    "argv", [["scale", "many"], ["scale", "-1"], ["scale"], ["drain"], ["evict", "w1"], ["evict", "--dead"]]
)
def test_an_invalid_command_is_refused_before_it_is_sent(sent, orch, argv):
    code, out, err = orch(*argv)
    assert (code, out) == (2, "")
    assert len(err.splitlines()) == 1
    assert sent == []


def test_a_refusal_by_the_leader_is_printed_as_one_line(sent, orch, monkeypatch):
    def refuse(*_, **__):
        raise ConfigurationError("6 is more than the job's --max-workers 5")

    monkeypatch.setattr(client, "command", refuse)
    assert orch("scale", "6") == (2, "", "orch: 6 is more than the job's --max-workers 5\n")


def test_orch_scale_fails_without_sending_a_command_if_the_job_has_ended(sent, orch, tmp_path, monkeypatch):
    monkeypatch.setattr(folders, "is_living", lambda path: False)
    code, _, err = orch("scale", "3", "--job", "job")
    assert code == 2
    assert "not running" in err
    assert sent == []


@pytest.mark.parametrize("argv", [["stop"], ["scale", "3"]])
def test_a_command_does_not_blame_the_leader_if_the_job_ends_before_the_command_arrives(sent, orch, monkeypatch, argv):
    def end_job(*_, **__):
        monkeypatch.setattr(folders, "is_living", lambda path: False)
        raise Unreachable("no leader could be found")

    monkeypatch.setattr(client, "command", end_job)
    assert orch(*argv) == (2, "", "orch: job job no longer runs on this host: see `orch status`\n")
