"""A job's variables and secrets reach its workers with every launcher, also in containers, and leak nowhere."""

import hashlib
import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch

from orch_testing.netns import Hosts, why_not
from tests.support.launched import JOB, ORCH, Launched, members
from tests.support.launcher_site import IS_INSTALLED, SCRIPT, Site

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

MARK = secrets.token_hex(12)  # the part of the secret that no quoting changes
SECRET = f"{MARK}/+ 'a' \"b\" $c"
ODD = "one 'two'\n\"three\" $four $(five) \\"
#: Prints what a worker has received, without printing the secret.
REPORT = """
import hashlib, os, sys
values = os.environ["AWS_SECRET_ACCESS_KEY"] + os.environ["ODD"]
print("has", hashlib.sha256(values.encode()).hexdigest(), os.path.basename(sys.executable), os.path.exists("/mnt/in"))
"""
SLOWING = SCRIPT.replace("else 0.1", "else 0.2 + run.step / 500")  # it cannot end before the test lets it hurry
DIGEST = hashlib.sha256((SECRET + ODD).encode()).hexdigest()
BUBBLEWRAP = "bwrap --dev-bind / / --unshare-pid --proc /proc --clearenv --tmpfs /mnt --dir /mnt/in"
BUBBLEWRAP += f" --setenv PYTHONPATH {shlex.quote(os.environ.get('PYTHONPATH', ''))}"
PREFIXES = {"ssh": BUBBLEWRAP, "slurm": BUBBLEWRAP, "ray": "nice"}
#: Each agent gets a node of its own, and may start other agents.
ENGINE_OPTIONS = {
    "ssh": (),
    "slurm": ("cpus-per-task=2",),
    "kubernetes": ("cpu=2", "service-account=orch"),
    "ray": ("num_cpus=2",),
}
#: The engines' own files that have the secret while the job runs, as the manual lists them.
ENGINE_FILES = {
    "ssh": (),
    "slurm": ("state/*/*/environment",),
    "kubernetes": ("etcd/**/*",),
    "ray": ("*/settings.json",),
}
needs_bubblewrap = pytest.mark.skipif(
    shutil.which("bwrap") is None, reason="bwrap is not installed (Debian: bubblewrap)"
)


def case(launcher, *marks):
    is_missing = pytest.mark.skipif(not IS_INSTALLED[launcher], reason=f"{launcher} is not installed")
    return pytest.param(launcher, marks=[is_missing, *marks])


def holders(hosts, *folders):
    """Return the files in `folders` and the command lines on `hosts` that contain the secret."""
    files = [file for folder in folders for file in folder.rglob("*") if file.is_file()]
    found = set()
    for file in [*files, *(Path(f"/proc/{pid}/cmdline") for host in hosts for pid in host.pids())]:
        with suppress(FileNotFoundError, ProcessLookupError):
            found |= {file} if MARK.encode() in file.read_bytes() else set()
    return found


def assert_only_the_engine_has_the_secret(site, launcher):
    expected = {file for pattern in ENGINE_FILES[launcher] for file in site.engine_folder.glob(pattern)}
    found = holders(site.hosts, site.signals, site.engine_folder)
    assert found <= expected
    return found


def reports(job):
    """Return what the workers of the newest run have printed about their environment, by worker."""
    lines = (line.partition(" | has ") for line in job.orch("logs").splitlines())
    return {worker.strip(): report for worker, _, report in lines if report}


def agent_of(site, name):
    return next(one for one in map(psutil.Process, site.agents()) if name in one.cmdline()[:6])


def ask_to_leave(site, launcher, name):
    """End an agent as its engine does. Slurm signals all of a job's processes, and the others only the first one."""
    if launcher == "slurm":
        site.job.run("scancel", name.removeprefix("slurm-"))
    else:
        agent = agent_of(site, name)
        next((one for one in agent.parents() if one.cmdline()[:2] == ["/bin/sh", "-c"]), agent).terminate()


@pytest.mark.proves("secrets and containers")
@pytest.mark.parametrize(
    "launcher",
    [
        case("ssh", needs_bubblewrap),
        case("slurm", needs_bubblewrap, pytest.mark.thorough),
        case("kubernetes", pytest.mark.thorough, pytest.mark.real_timeouts),
        case("ray", pytest.mark.thorough, pytest.mark.real_timeouts),
    ],
)
def test_a_secret_reaches_workers_without_leaking_when_a_job_is_resumed_and_its_hosts_are_replaced(
    tmp_path, monkeypatch, launcher
):
    with Site(launcher, tmp_path, monkeypatch, SECRET) as site:
        job, script = site.job, ["train.py", str(site.signals)]
        (site.project / "train.py").write_text(REPORT + SLOWING)
        options = [*site.on, *(word for option in ENGINE_OPTIONS[launcher] for word in ("--on-opt", option))]
        options += ["--secret", "AWS_*", "--env", f"ODD={ODD}", "--checkpoint", "s3://bucket/runs"]
        job.start_script(*options, "--workers", "1", "--per-host", "1", "--shards", "2", "--seed", "7", *script)
        job.wait_for(lambda now: now["step"])
        assert bool(assert_only_the_engine_has_the_secret(site, launcher)) == (launcher != "ssh")
        job.orch("stop")
        stopped = site.end(0)
        assert [*(tmp_path / "s3").rglob("manifest.json")]
        assert reports(job)["w0.1"].startswith(DIGEST)

        python = Path(sys.executable).with_name("python3" if sys.executable.endswith("python") else "python")
        prefix = ["--agent-prefix", PREFIXES[launcher]] if launcher in PREFIXES else []
        job.start_script("--resume", *site.on, "--workers", "2", *prefix, "--agent-python", str(python), *script)
        site.trains_beyond(stopped["steps"])
        job.wait_for(lambda now: now["survives"] == 1)
        submitter = json.loads((site.home / JOB / "job.json").read_text())["agent_pid"]
        os.kill(submitter, signal.SIGTERM)  # so that an agent has to pass the secret on
        job.end()
        before = job.wait_for(lambda now: now["manager"] not in (None, "submitter") and len(now["coordinators"]) == 1)
        leaving = next(one for one in before["workers"] if not before["manager"].startswith(f"{one['host']}-"))
        ask_to_leave(site, launcher, leaving["host"])
        job.wait_for(lambda now: len(members(now)) == 2 and leaving["id"] not in members(now))

        job.attach()
        whole = job.wait_for(lambda now: now["survives"] == 1 and len(members(now)) == 2)
        assert whole["restarts"] == 0, "the worker has left in an orderly way"
        killed = next(one for one in whole["workers"] if one["id"] == members(whole)[-1])
        agent_of(site, killed["host"]).kill()
        job.wait_for(lambda now: len(members(now)) == 2 and killed["id"] not in members(now))
        assert_only_the_engine_has_the_secret(site, launcher)

        (site.signals / "hurry").touch()
        finished = site.end(0)
        assert (finished["status"], finished["resumed_at"], finished["lost_steps"]) == ("finished", stopped["steps"], 0)
        seen = reports(job)
        assert (len(seen), {*seen.values()}) == (4, {f"{DIGEST} {python.name} {PREFIXES.get(launcher) == BUBBLEWRAP}"})
        assert_only_the_engine_has_the_secret(site, launcher)
        weights = site.export()[1]
    (alone := tmp_path / "alone").mkdir()
    plain = {**os.environ, "ORCH_SEED": "7", "ORCH_SHARDS": "2"}
    (alone / "train.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "train.py", site.signals], cwd=alone, env=plain, check=True)
    torch.testing.assert_close(torch.load(alone / "model.pt"), weights, rtol=0, atol=0)


@needs_bubblewrap
@pytest.mark.skipif(not IS_INSTALLED["ssh"], reason="ssh is not installed")
@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--agent-prefix", "no-tool exec"], "has no program no-tool (check --agent-prefix and --agent-python)"),
        (
            ["--agent-prefix", BUBBLEWRAP, "--agent-python", "/no/python"],
            "/no/python: No such file or directory (check",
        ),
        (["--agent-python", "/no/python"], "/no/python: No such file or directory (check --agent-python)"),
    ],
    ids=["tool", "interpreter in the container", "interpreter"],
)
def test_an_invalid_wrapper_command_or_interpreter_fails_the_job_with_the_reason(tmp_path, monkeypatch, options, said):
    with Site("ssh", tmp_path, monkeypatch) as site:
        site.job.start(*site.on, "--workers", "2", "--coordinators", "1", *options)
        assert site.job.end() == 2
        assert said in " ".join(site.job.output().split())


@pytest.mark.parametrize("command", [["run", "--workers", "1", "--coordinators", "1", "--detach"], ["torchrun"]])
def test_a_single_host_job_passes_variables_and_secrets_to_its_workers_without_storing_the_secrets(tmp_path, command):
    environment = {**os.environ, "AWS_SECRET_ACCESS_KEY": SECRET}
    with Hosts("a") as hosts, Launched(hosts["a"], tmp_path, environment) as job:
        (tmp_path / "train.py").write_text(REPORT + (SCRIPT if command[0] == "run" else ""))
        (tmp_path / "hurry").touch()
        options = ["--job", JOB, "--secret", "AWS_SECRET_ACCESS_KEY", "--env", f"ODD={ODD}"]
        said = job.run(*ORCH, *command, *options, "train.py", str(tmp_path))
        job.until((summary := tmp_path / ".orch" / JOB / "summary.json").exists)
        assert json.loads(summary.read_text())["status"] == "finished", said
        assert f"has {DIGEST}" in job.orch("logs")
        assert (holders(hosts, tmp_path), MARK in said) == (set(), False)
