"""Tests that no packet of a real job contains its token, on one host and on two with `--insecure`."""

import json
import os
import signal
import urllib.request

import pytest

from orch_testing.live import HANG_S
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support.launched import JOB, ORCH, SCRIPT, Launched, members
from tests.support.traffic import recording

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

PLAIN_GRPC = b"PRI * HTTP/2.0"  # its headers may be compressed, which would hide a token from a search
PLAIN_RAFT = b'"proof"'
LINK, STATE_TRANSFER = b'"introduction":{', b'"follower":"w'  # in the workers' greetings


def read(job, name):
    return json.loads((job.folder / ".orch" / JOB / name).read_text())


def found(job, packets):
    """Return which of the token and the marks of plain connections are in `packets`."""
    token = read(job, "job.json")["token"].encode()
    return {one for one in (token[:16], token[16:], PLAIN_GRPC, PLAIN_RAFT, LINK, STATE_TRANSFER) if one in packets}


def replace_a_worker_and_update(job):
    status = job.wait_for(lambda status: len(members(status)) == 2 and status["step"] > 2)
    os.kill(next(row["pid"] for row in status["workers"] if row["id"] == "w1.1"), signal.SIGKILL)
    job.wait_for(lambda status: status["restarts"] == 1 and "w1.2" in members(status))
    assert "train.py" in job.orch("stacks")
    (job.folder / "train.py").write_text(SCRIPT.replace("hello", "updated"))
    assert "runs code" in job.orch("update")


def test_the_token_is_not_sent_on_loopback(tmp_path):
    with Hosts("a") as hosts, recording(hosts["a"]) as packets, Launched(hosts["a"], tmp_path) as job:
        job.start("--workers", "2")
        replace_a_worker_and_update(job)
        job.orch("stop")
        assert job.end() == 0
    assert found(job, packets) == {PLAIN_RAFT, LINK, STATE_TRANSFER}


def test_torchrun_does_not_send_the_token(tmp_path):
    with Hosts("a") as hosts, recording(hosts["a"]) as packets, Launched(hosts["a"], tmp_path) as job:
        (tmp_path / "train.py").write_text("print('trained')")
        assert "trained" in job.run(*ORCH, "torchrun", "--job", JOB, "--coordinators", "3", "train.py")
    assert found(job, packets) == {PLAIN_RAFT}


@pytest.mark.proves("a secret token")
@pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)")
def test_with_insecure_only_the_workers_links_are_readable(tmp_path):
    def has_remote_telemetry():
        url = read(job, "dashboard.json")["visit"].replace("?", "api/v1/query?query=%7B%22orch.step.number%22%7D&")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=HANG_S) as answer:
            return b'"w1.' in answer.read()

    (project := tmp_path / "project").mkdir()
    with (
        Hosts("abc") as hosts,
        recording(hosts["a"]) as submitter,
        recording(hosts["b"]) as first,
        recording(hosts["c"]) as second,
        Launched(hosts["a"], project) as job,
    ):
        words = ["--on", f"ssh:{hosts['b'].address},{hosts['c'].address}", "--workers", "2", "--per-host", "1"]
        for name, value in start_servers([hosts["b"], hosts["c"]], tmp_path).items():
            words += ["--on-opt", f"{name}={value}"]
        job.start(*words, "--insecure", "--send-folder", "--dashboard")
        job.wait_for(lambda status: status.get("survives"))
        replace_a_worker_and_update(job)
        job.until(lambda: hosts["a"].call(has_remote_telemetry))
        job.orch("stop")
        assert job.end() == 0
    assert found(job, first + second) == {LINK, STATE_TRANSFER}
    assert found(job, submitter) == {PLAIN_GRPC}  # its own telemetry, which needs no token
