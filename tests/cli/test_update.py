"""`orch update`: what it checks and sends, and how it reports the outcome."""

import json
from dataclasses import replace

import pytest

from orch_core.contracts import codec
from orch_core.contracts.code_update import CodeUpdate, UpdateStage
from orch_core.contracts.job import CodeVersion
from orch_runtime.agent import folder as folders
from orch_runtime.cli.commands import update as update_command
from orch_runtime.frontend.output import resume_command
from orch_runtime.local import code_versions
from orch_runtime.rpc import client, folder_transfer


class Leader:
    """A fake leader whose update has the next of `stages` in each status. An exception among them is raised."""

    def __init__(self, code):
        self.code, self.commands, self.stages = code, [], [UpdateStage.SAVING, UpdateStage.TRYING, UpdateStage.DONE]

    def command(self, _, __, name, args, **___):
        self.commands.append(dict(args))

    def status(self, *_):
        update = None
        if self.commands:
            if isinstance(stage := self.stages.pop(0), type):
                raise stage
            new = codec.decode(CodeVersion, self.commands[0]["code"])
            update = CodeUpdate(self.commands[0]["id"], new, (), self.code, (), 1.0, stage, step=7)
            update = replace(update, error="w0.2 failed", traceback="Traceback\n").report
        return {"code": codec.to_json(self.code), "update": codec.to_json(update), "stale": False, "workers": []}


@pytest.fixture
def project(tmp_path_factory):
    path = tmp_path_factory.mktemp("project")
    (path / "train.py").write_text("rate = 1\n")
    (path / "python2.py").write_text("print 'never imported'\n")
    return path


@pytest.fixture
def leader(folder, project, monkeypatch):
    async def upload(*_):
        pass

    job = folders.read_description(folder.path)
    spec = replace(job.spec, script="train.py", args=("1",), checkpoint="checkpoints")
    fake = Leader(code_versions.store(folder.path, spec, str(project))[0])
    again = ("run", "--resume", "train.py", "1")
    folder.write(replace(job, spec=replace(spec, code=fake.code), directory=str(project), again=again))
    monkeypatch.setattr(client, "command", fake.command)
    monkeypatch.setattr(client, "inspect", fake.status)
    monkeypatch.setattr(client.Inspector, "inspect_at", fake.status)
    monkeypatch.setattr(folder_transfer, "upload_code", upload)
    monkeypatch.setattr(update_command, "POLL_S", 0.0)
    return fake


def test_orch_update_prints_the_changes_each_stage_and_the_step_at_which_the_new_code_starts(leader, project, orch):
    (project / "train.py").write_text("rate = 2\n")
    code, out, err = orch("update")
    assert code == 0
    assert out.endswith("from step 7 on\n")
    assert [line.split()[1] for line in err.splitlines()] == ["changed:", "waiting", "all"]
    assert "args" not in leader.commands[0]


@pytest.mark.parametrize("words", [[], ["--json", "--", "é b"]])
def test_orch_update_takes_everything_after_a_double_dash_as_the_new_script_arguments(leader, orch, words):
    code, _, err = orch("update", "--", *words)
    assert code == 0, err
    assert json.loads(leader.commands[0]["args"]) == words


@pytest.mark.parametrize("words", [["--lr", "3"], ["train.py"], ["--timeout", "0"], ["--timeout", "nan"]])
def test_orch_update_refuses_invalid_arguments_before_it_contacts_the_leader(leader, orch, words):
    code, _, err = orch("update", *words)
    assert (code, leader.commands) == (2, [])
    assert "--timeout" in err or "after --" in err


@pytest.mark.parametrize("text", ["rate = 2\ndef (\n", "rate = 2\nreturn\n"])
def test_a_syntax_error_is_refused_before_the_leader_is_asked(leader, project, orch, text):
    (project / "train.py").write_text(text)
    code, _, err = orch("update")
    assert (code, leader.commands) == (2, [])
    assert "train.py:2 has a syntax error" in err


def test_a_failed_update_shows_the_error_and_exits_with_1(leader, orch):
    leader.stages = [UpdateStage.FAILED]
    code, out, err = orch("update", "--json")
    assert (code, json.loads(out)["stage"]) == (1, "failed")
    assert "Traceback\n" in err
    assert err.endswith("w0.2 failed\n")


@pytest.mark.parametrize(("outcome", "exit_code"), [(UpdateStage.FAILED, 130), (UpdateStage.DONE, 0)])
def test_ctrl_c_cancels_the_update_unless_it_is_done(leader, orch, outcome, exit_code):
    leader.stages = [UpdateStage.TRYING, KeyboardInterrupt, outcome]
    assert orch("update")[0] == exit_code
    assert leader.commands[1] == {"id": leader.commands[0]["id"], "cancel": "yes"}


def test_the_suggested_resume_command_uses_the_script_arguments_set_by_the_last_orch_update(leader, folder):
    job = folders.read_description(folder.path)
    program = code_versions.Program(job.started_at, replace(leader.code, since=7), replace(job.spec, args=("a b",)), "")
    code_versions.record(folder.path, program)
    assert resume_command.typed(resume_command.updated(job, folder.path)).endswith("run --resume train.py 'a b'")
