"""Tests that the output of remote agents is split into the job's worker logs."""

from pathlib import Path

import pytest

from orch_core.agent.report.remote_logs import RemoteLogs


class Job:
    def __init__(self, folder: Path) -> None:
        self.folder, self.shown = folder, list[tuple[str, str]]()
        (folder / "agents").mkdir()

    def outputs(self) -> RemoteLogs:
        return RemoteLogs(self.folder / "agents", self.log, lambda worker, text: self.shown.append((worker, text)))

    def log(self, worker: str) -> Path:
        return self.folder / f"{worker}.log"

    def print(self, agent: str, text: str) -> None:
        with (self.folder / "agents" / f"{agent}.out").open("a") as output:
            output.write(text)


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


def test_each_workers_lines_go_to_its_log(job: Job) -> None:
    outputs = job.outputs()
    job.print("h1", "orch: starting\nw0 | one\nw1.3 | a | b\nw0 | tw")
    assert not outputs.read()
    job.print("h1", "o\n")
    outputs.read()
    assert job.log("w0.1").read_text() == "one\ntwo\n"
    assert job.log("w1.3").read_text() == "a | b\n"
    assert job.shown == [("w0.1", "one\n"), ("w1.3", "a | b\n"), ("w0.1", "two\n")]


def test_an_agents_last_line_says_why_it_has_ended(job: Job) -> None:
    outputs = job.outputs()
    assert outputs.last_line("h1") == ""
    job.print("h1", "ssh: Could not resolve hostname h1\n")
    job.print("h2", "orch: there is no script 'x.py'.\nw0 | bye\n\n")
    outputs.read()
    assert outputs.last_line("h1") == "ssh: Could not resolve hostname h1"
    assert outputs.last_line("h2") == "there is no script 'x.py'"


def test_a_command_that_is_started_again_shows_only_what_is_new(job: Job) -> None:
    job.print("h1", "w0 | old\n")
    outputs = job.outputs()
    outputs.read()
    job.print("h1", "w0 | new\n")
    outputs.read()
    assert job.log("w0.1").read_text() == "old\nnew\n"
    assert job.shown == [("w0.1", "new\n")]
