"""Tests of `--threads`, of the variables that set it, and of the hint that names it."""

from dataclasses import replace
from pathlib import Path

import click
import pytest

from orch_core import cgroups
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId
from orch_core.contracts.wrapper import Wrapper
from orch_runtime.agent.spawn.environment import worker_environment
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.recorded_options import RecordedOptions
from orch_runtime.frontend.options.thread_options import newly_requested
from orch_runtime.frontend.output.start_warnings import thread_hint
from orch_runtime.protocol.result_options import result_options
from orch_runtime.worker.process.settings import read_settings
from tests.support.run_options import parse_run


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    monkeypatch.setattr(run_checks, "gpus", lambda: 0)
    monkeypatch.setattr(cgroups, "cpus", lambda: 8)
    Path("train.py").touch()


def parse(line):
    return parse_run([*line.split(), "train.py"])


@pytest.mark.parametrize(
    ("line", "file", "threads"),
    [
        ("", "", 1),
        ("--threads 2", "", 2),
        ("--env OMP_NUM_THREADS=2", "", 2),
        ("--env OMP_NUM_THREADS=4,2", "", 4),
        ("--env OMP_NUM_THREADS=", "", 1),
        ("--env OMP_NUM_THREADS", "", 5),
        ("--env OMP_*", "", 5),
        ("--threads 1 --env OMP_NUM_THREADS=2", "", 1),
        ("", "threads = 3", 3),
        ("", 'env = ["OMP_NUM_THREADS=3"]', 3),
        ("--env OMP_NUM_THREADS=1", "threads = 3", 1),
        ("--threads 2", 'env = ["OMP_NUM_THREADS=3"]', 2),
    ],
)
def test_the_source_with_the_highest_priority_sets_the_threads_and_the_summary_repeats_them(line, file, threads):
    Path("orch.toml").write_text(f"[run]\n{file}\n")
    options = parse(line)
    assert options.asked.threads == threads
    assert (f"--threads {threads}" in " ".join(result_options(options.asked))) is (threads > 1)
    assert "resumed job" not in options.origins.table({})


def test_the_default_number_of_workers_leaves_a_core_for_each_thread():
    assert [parse(f"--threads {count}").asked.workers for count in (1, 4, 16)] == [4, 2, 1]


def test_a_launch_command_changes_a_resumed_jobs_threads_only_if_its_number_has_changed():
    wrapper = Wrapper(("accelerate", "launch"), {}, threads=3)
    recorded = RecordedOptions({"--threads": ("2",)}, wrapper=wrapper)
    assert newly_requested({}, wrapper, recorded) is None
    assert newly_requested({}, replace(wrapper, threads=4), recorded) == 4


def test_the_option_overrides_the_variables_that_a_worker_inherits_but_not_those_of_env():
    spec = parse("--threads 2 --env MKL_NUM_THREADS=3").asked
    variables = worker_environment({"OMP_NUM_THREADS": "1", **spec.variables}, spec, WorkerId("w0.1"))
    assert (variables["OMP_NUM_THREADS"], variables["MKL_NUM_THREADS"]) == ("2", "3")


def test_plain_python_takes_its_threads_from_orch_threads():
    assert read_settings({"ORCH_THREADS": "2"}).spec.threads == 2
    with pytest.raises(ConfigurationError, match="ORCH_THREADS is 0"):
        read_settings({"ORCH_THREADS": "0"})


@pytest.mark.parametrize(
    ("line", "inherited", "cores", "gpus", "advised"),
    [
        ("--workers 1", "1", 2, 0, None),
        ("--workers 4", "", 8, 0, None),
        ("--workers 2", "", 8, 0, 4),
        ("--workers 2", "3", 8, 0, 3),
        ("--workers 2", "3", 8, 2, None),
        ("--workers 2 --threads 1", "3", 8, 0, None),
        ("--workers 2 --env OMP_NUM_THREADS=1", "3", 8, 0, None),
        ("--threads 2 --env OMP_NUM_THREADS=3", "", 8, 0, 3),
        ("--workers 2 --on ssh:h1", "", 8, 0, None),
    ],
)
def test_a_job_with_idle_cores_or_an_overridden_variable_names_the_option_once(
    monkeypatch, line, inherited, cores, gpus, advised
):
    monkeypatch.setenv("OMP_NUM_THREADS", inherited)
    monkeypatch.setattr(run_checks, "gpus", lambda: gpus)
    monkeypatch.setattr(cgroups, "cpus", lambda: cores)
    hints = thread_hint(parse(line))
    assert len(hints) == (advised is not None)
    assert all(f"give --threads {advised}," in hint for hint in hints)


def test_a_module_is_searched_on_the_pythonpath_of_the_command_line_or_the_configuration_file():
    Path("src/study").mkdir(parents=True)
    Path("src/study/fit.py").touch()
    with pytest.raises(click.UsageError, match="no module 'study'"):
        parse_run(["-m", "study.fit"])
    assert parse_run(["--env", "PYTHONPATH=src", "-m", "study.fit"]).asked.module
    Path("orch.toml").write_text('[run]\nenv = ["PYTHONPATH=src"]\n')
    assert parse_run(["-m", "study.fit"]).asked.module
