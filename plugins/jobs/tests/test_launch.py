"""Real jobs that are started and controlled from Python."""

import os
import shlex
import signal
import subprocess
import sys
from functools import partial

import pytest
import torch

import orch_jobs
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_runtime.api.jobs import read_description
from orch_testing.live import members, run_plain
from orch_testing.netns import why_not
from orch_testing.polling import hang_limit, wait_until
from tests.support import scratch_launcher, warm
from tests.support.manual import example

pytestmark = pytest.mark.live

HANG_S = hang_limit(100)
STEPS = 120
SMALL = {"workers": 2, "shards": 2, "seed": 7, "coordinators": 1}
#: Its last step waits while the file that the variable GATE names does not exist.
TRAIN = f"""
import os
import torch
import orch_core as orch
from orch_testing.gate import Gate

class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x).tanh()

def train(lr=0.1, at_end=lambda: None):
    run, gate = orch.init(), Gate.from_environment({STEPS})
    data = torch.utils.data.TensorDataset(torch.randn(32, 4))
    model = Net(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.5)
    run.prepare(model, optimizer)
    for epoch in run.epochs(steps={STEPS}):
        for (x,) in run.loader(data, batch_size=8, shuffle=True):
            optimizer.zero_grad()
            loss = (model(x) - x[:, :1]).square().mean()
            loss.backward()
            optimizer.step()
            gate.wait(run.step - 1)
    at_end()
    return model
"""
GATED = {"GATE": "open", "CRAWL_AT": 3}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    """The weights that `train` returns under plain Python."""
    folder = tmp_path_factory.mktemp("plain")
    (folder / "train.py").write_text(TRAIN + "torch.save(train().state_dict(), 'model.pt')")
    assert run_plain(folder, "train.py", shards=2).code == 0
    return torch.load(folder / "model.pt")


def assert_equal(model, weights):
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)


def await_steps(job):
    wait_until(lambda: job.done() or len(job.curves()) >= 2, job.logs, interval_s=0.1)
    assert not job.done(), job.logs()


def test_a_stopped_job_has_no_result_until_it_is_resumed_and_finishes(cell, project, weights):
    train = cell(TRAIN)["train"]
    with orch_jobs.launch(train, 0.5, job="trial", **SMALL) as earlier:
        earlier.result(HANG_S)  # its file must not pass for the result of the next run
    with orch_jobs.launch(train, job="trial", env=GATED, **SMALL) as job:
        with pytest.raises(ConfigurationError, match="has been started again"):
            earlier.result()
        await_steps(job)
        with pytest.raises(ConfigurationError, match="is running"):
            orch_jobs.launch(train, job="trial")
        with pytest.raises(TimeoutError):
            job.result(timeout=0.01)
        job.scale(1)
        wait_until(lambda: len(members(job.status())) == 1, job.logs, interval_s=0.1)
        stopped = job.stop(HANG_S)
    assert stopped.state == "stopped" and 0 < stopped.steps < STEPS
    for call in (job.wait, job.result, orch_jobs.attach("trial").result):
        with pytest.raises(orch_jobs.JobStopped, match=f"stopped at step {stopped.steps}"):
            call()
    with pytest.raises(OrchError, match="is not running"):
        job.scale(2)
    (project / "open").touch()
    with orch_jobs.launch(train, job="trial", resume=True) as job:
        assert_equal(job.result(HANG_S), weights)
    assert [*job.curves().index] == [*range(STEPS)]
    assert job.status()["summary"]["resumed_at"] == stopped.steps


def test_the_result_arrives_although_the_main_worker_dies_just_before_it_is_saved(cell, weights):
    names = cell(TRAIN + "def die():\n    if os.environ['ORCH_WORKER'] == 'w0.1':\n        os.kill(os.getpid(), 9)")
    with orch_jobs.launch(partial(names["train"], at_end=names["die"]), **SMALL) as job:
        model = job.result(HANG_S)
    assert type(model) is names["Net"]
    assert_equal(model, weights)
    assert job.wait().failures == 1

    cell("class Net(torch.nn.Linear):\n    def forward(self, x): return x")
    with pytest.warns(UserWarning, match="Net was edited after the launch"):
        job.result()
    del names["Net"]
    with pytest.raises(ConfigurationError, match="the result needs Net"):
        job.result()


def test_a_failure_raises_an_error_with_the_traceback_of_the_worker(cell):
    names = cell("def inner(n):\n    return 1 / n\ndef outer():\n    inner(0)")
    with orch_jobs.launch(names["outer"], **SMALL) as job, pytest.raises(orch_jobs.JobFailed) as failed:
        job.result(HANG_S)
    assert "in inner\n    return 1 / n" in str(failed.value) and "ZeroDivisionError" in str(failed.value)
    assert len(str(failed.value)) < 2000, "the pickled values are not shown"


def test_a_job_outlives_an_interrupted_wait_but_has_no_result_once_it_is_killed(cell, project, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    with orch_jobs.launch(cell(TRAIN)["train"], env=GATED, **SMALL | {"workers": 1}) as job:
        await_steps(job)
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt) as interrupted:
            patch.setattr("orch_jobs.job_handle.time.sleep", interrupt)
            job.wait()
        assert "continues in the background" in interrupted.value.__notes__[0]
        os.kill(read_description(project / ".orch" / job.name).agent_pid, signal.SIGKILL)
        with pytest.raises(orch_jobs.JobFailed, match="killed"):
            job.result(HANG_S)


def test_a_job_can_be_stopped_before_it_has_begun_to_train(cell):
    job = orch_jobs.launch(cell(TRAIN)["train"], env=GATED, **SMALL)
    assert job.stop(HANG_S).state == "stopped"


def test_a_script_gets_its_arguments(project, weights):
    end = "import sys\nprint('given', sys.argv[1:])\norch.init().save(sys.argv[2], train(float(sys.argv[1])))"
    (project / "train.py").write_text(TRAIN + end.replace("[1])))", "[1])).state_dict())"))
    with orch_jobs.launch(project / "train.py", 0.1, "my model.pt", "--seed", **SMALL) as job:
        assert job.result(HANG_S) is None
    assert "given ['0.1', 'my model.pt', '--seed']" in job.logs()
    torch.testing.assert_close(torch.load("my model.pt"), weights, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("target", "options", "message"),
    [
        (print, {"wrokers": 2}, "--wrokers.*--workers"),
        (print, {"workers": 0}, "--workers"),
        (print, {"show_config": True}, "start no job"),
        (print, {"resume": True}, "name the job to resume"),
        (print, {"job": "../elsewhere"}, "use up to 64 letters"),
        ("missing.py", {}, "there is no script 'missing.py'"),
        ("cells.ipynb", {}, r"is a notebook.*orch_jobs\.launch"),
    ],
)
def test_a_refused_command_raises_at_the_launch(target, options, message, project):
    (project / "cells.ipynb").write_text("{}")
    with pytest.raises(ConfigurationError, match=message):
        orch_jobs.launch(target, **options)
    assert [*project.glob(".orch/*")] == []


def test_a_worker_cannot_launch_jobs(project, monkeypatch):
    monkeypatch.setenv("ORCH_WORKER", "w0.1")
    with pytest.raises(ConfigurationError, match="called in a worker"):
        orch_jobs.launch(print)


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
@pytest.mark.parametrize(
    ("sends_folder", "lasting"), [(False, True), pytest.param(True, False, marks=pytest.mark.thorough)]
)
def test_other_hosts_get_the_function_and_its_modules_and_return_the_result(
    sends_folder, lasting, cell, project, tmp_path, monkeypatch, weights
):
    monkeypatch.setenv("PYTHONPATH", scratch_launcher.install(tmp_path / "plugin"))
    (project / "train.py").write_text(TRAIN)
    (project / "lr.txt").write_text("0.1")
    rate = "float(pathlib.Path('lr.txt').read_text())" if sends_folder else "0.1"
    names = cell(f"import pathlib\nfrom train import train\ndef remote(): return train({rate}), pathlib.Path.cwd()")
    on = f"scratch:{tmp_path / 'hosts'}"
    hide = f'mount -t tmpfs none {project} && mkdir .orch && mount -t tmpfs none .orch && exec "$@"'
    prefix = shlex.join(["unshare", "--mount", "sh", "-c", hide, "sh"])  # so that neither side sees the other's files
    options = {"send_folder": sends_folder, "agent_prefix": prefix, "on_opt": ["lasting=1"] * lasting}
    with orch_jobs.launch(names["remote"], on=on, **options, **SMALL) as job:
        model, directory = job.result(HANG_S)
    assert_equal(model, weights)
    assert directory.is_relative_to(tmp_path / "hosts")


def test_the_guide_runs_as_a_script_without_a_main_guard(project):
    page = partial(example, "guide/python-and-notebooks.md")
    check = "assert job.wait().steps == 20 * 16 and isinstance(model, Net)"
    (project / "guide.py").write_text(page("def train(") + page("import orch_jobs") + page("attach(") + check)
    subprocess.run(
        [sys.executable, "guide.py"], env=os.environ | {warm.STARTS_PROCESSES: "1"}, check=True, timeout=HANG_S
    )
