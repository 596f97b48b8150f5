"""Tests of `--env`, `--secret`, `--agent-prefix` and `--agent-python`, up to the command that a launcher receives."""

import os
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.job import ClusterSpec, JobSpec
from orch_runtime import torchrun_hint
from orch_runtime.agent import folder as folders
from orch_runtime.cluster import launcher_factory
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.recorded_options import for_checkpoints
from tests.support.run_options import parse_run

pytestmark = pytest.mark.usefixtures("project")

VALUE = "made-up-7f3a"
SSH = ("--on", "ssh:h1", "--workers", "1", "--host", "10.0.0.1")


@pytest.fixture(autouse=True)
def _variables(monkeypatch):
    for name, value in {"LAB_KEY": VALUE, "LAB_REGION": "north", "BLANK": "", "BYTES": "\udcff"}.items():
        monkeypatch.setenv(name, value)


def chosen(*words):
    spec = parse_run([*words, "train.py"]).asked
    return spec.variables, spec.secrets


def record_submission(*words):
    """Leave the folder of a job named `mine` that was started with `words`, as if its agent had been killed."""
    spec = replace(parse_run([*SSH, *words, "train.py"]).spec("mine"), cluster=ClusterSpec("ssh", "h1"))
    claimed = folders.claim(folders.home(), "mine")
    claimed.describe(spec, 1, ("run", "--resume", "--job", "mine", *SSH, *words, "train.py"), on="ssh:h1")
    claimed.close()


@pytest.mark.parametrize(
    ("words", "variables", "secrets"),
    [
        (["--env", "A=1", "--env", "B=", "--env", "A=x=y 'z'\n"], {"A": "x=y 'z'\n", "B": ""}, ()),
        (["--env", "LAB_REGION", "--env", "BLANK"], {"LAB_REGION": "north", "BLANK": ""}, ()),
        (["--secret", "LAB_*", "--secret=LAB_KEY"], {}, ("LAB_KEY", "LAB_REGION")),
        (["--env", "LAB_*", "--secret", "LAB_KEY"], {"LAB_REGION": "north"}, ("LAB_KEY",)),
        (["--secret", "LAB_*", "--env", "LAB_REGION=south"], {"LAB_REGION": "south"}, ("LAB_KEY",)),
    ],
)
def test_a_job_stores_environment_variables_with_their_values_but_secrets_only_by_name(words, variables, secrets):
    before = dict(os.environ)
    assert chosen(*words) == (variables, secrets)
    assert os.environ == before


@pytest.mark.parametrize("command", ["run", "torchrun"])
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--env", "ABSENT"], "--env ABSENT is not set here: export ABSENT first, or give --env ABSENT=VALUE"),
        (["--secret", "ABSENT"], "--secret ABSENT is empty or not set here"),
        (["--secret", "BLANK"], "--secret BLANK is empty or not set here"),
        (["--secret", "ABSENT_*"], "--secret 'ABSENT_*' matches no variable"),
        (["--secret", f"LAB_KEY={VALUE}"], "--secret takes no value"),
        (["--secret", VALUE], "--secret needs a variable's name without a $"),
        (["--secret", "made_up"], "--secret names a variable that is not set here"),
        (["--env", f"A B={VALUE}"], "--env needs NAME=VALUE"),
        (["--env", "A,B"], "repeat --env for each"),
        (["--env", "*"], "--env needs NAME=VALUE"),
        (["--env", "LAB_KEY=1", "--secret", "LAB_KEY"], "exclude each other"),
        (["--env", "ORCH_SEED=1"], "give --seed S"),
        (["--env", "RANK=1"], "orch sets RANK"),
        (["--env", "BYTES"], "not valid UTF-8"),
        (["--agent-prefix", "bwrap"], "--agent-prefix has no effect without --on"),
        (["--agent-python", "python3"], "--agent-python has no effect without --on"),
        (["--agent-prefix", "run 'image"], "no closing quotation"),
    ],
)
def test_an_invalid_variable_option_gives_a_one_line_error_without_the_value(orch, command, words, said):
    code, _, told = orch(command, *words, "train.py")
    assert (code, told.count("\n")) == (2, 1)
    assert said in told
    assert "made" not in told


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--checkpoint", f"s3://ada:{VALUE}x@bucket/runs"], "--checkpoint holds the login of a URL"),
        (["--secret", "LAB_KEY", "--health-check", f"probe {VALUE}"], "--health-check holds the value of LAB_KEY"),
    ],
)
def test_a_secret_in_an_option_that_orch_must_store_is_refused(orch, words, said):
    with mock.patch.dict(os.environ):  # the login gets a variable
        code, _, error = orch("run", *words, "train.py")
    assert (code, said in error, VALUE in error) == (2, True, False), error


def test_setting_pythonhashseed_with_the_env_option_is_refused_with_a_hint_to_use_the_seed_option(orch):
    code, _, told = orch("run", "--env", "PYTHONHASHSEED=1", "train.py")
    assert (code, "give --seed instead" in told) == (2, True)


def test_the_suggested_torchrun_command_omits_the_value_of_a_secret(orch):
    _, _, told = orch("run", "--secret", f"LAB_KEY={VALUE}", "--secret", "LAB_KEY", "--nnodes", "2", "train.py")
    assert "orch torchrun --secret ... --secret LAB_KEY --nnodes 2" in told


def test_the_suggested_torchrun_command_keeps_variable_names_and_container_options():
    cluster = ClusterSpec("slurm", agent_prefix=("run", "an image"), agent_python="python3")
    spec = JobSpec("job", script="train.py", cluster=cluster, variables={"A": VALUE}, secrets=("B",))
    assert torchrun_hint.for_job(spec).endswith(
        """--agent-prefix 'run '"'"'an image'"'"'' --agent-python python3 --env A --secret B train.py"""
    )


def test_variables_from_the_config_file_and_the_command_line_are_merged_by_name(orch):
    Path("orch.toml").write_text('[run]\nenv = {A = 1, B = "file"}\nsecret = ["LAB_KEY"]\n')
    words = ["--env", "B=typed", "--secret", "LAB_REGION"]
    assert chosen(*words) == ({"A": "1", "B": "typed"}, ("LAB_KEY", "LAB_REGION"))
    code, shown, told = orch("run", *words, "--show-config")
    assert (code, VALUE in shown + told) == (0, False)
    assert {"env A=1 orch.toml", "env B=typed command line", "secret LAB_KEY orch.toml"} <= {
        " ".join(line.split()) for line in shown.splitlines()
    }


def test_a_secret_value_in_the_config_file_gives_an_error_that_shows_the_line_number_but_no_value(orch):
    Path("orch.toml").write_text(f'[run]\nsecret = {{LAB_KEY = "{VALUE}"}}\n')
    code, _, told = orch("run", "train.py")
    assert (code, "line 2: --secret takes no value" in told, VALUE in told) == (2, True, False)


def test_setting_cuda_visible_devices_with_the_env_option_changes_the_default_worker_count(monkeypatch):
    monkeypatch.setattr(run_checks, "gpus", lambda: len(os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")))
    assert parse_run(["--env", "CUDA_VISIBLE_DEVICES=0,2,5", "train.py"]).asked.workers == 3


def test_checkpoints_record_neither_names_nor_values_of_environment_variables_and_secrets():
    options = parse_run([*SSH, "--env", "A=1", "--secret", "LAB_KEY", "--agent-prefix", "run image", "train.py"])
    recorded = for_checkpoints(options.merged)
    assert {"--env", "--secret", "--agent-prefix"} <= {*recorded.withheld} - {*recorded.options}
    assert VALUE.encode() not in codec.encode(options.asked)


def test_resuming_keeps_explicit_env_values_and_rereads_variables_that_were_given_only_by_name(orch, monkeypatch):
    record_submission("--env", "A=1", "--env", "LAB_REGION", "--secret", "LAB_KEY", "--agent-prefix", "run 'an image'")
    resume = ["--on", "ssh:h1", "--resume", "--job", "mine"]
    monkeypatch.setenv("LAB_REGION", "south")
    assert chosen(*resume, "--env", "B=2") == ({"A": "1", "B": "2", "LAB_REGION": "south"}, ("LAB_KEY",))
    assert parse_run([*resume, "train.py"]).on.agent_prefix == ("run", "an image")
    monkeypatch.delenv("LAB_KEY")
    code, _, told = orch("run", *resume, "train.py")
    assert (code, "--secret LAB_KEY is empty or not set" in told) == (2, True)
    assert chosen(*resume, "--without", "secret")[1] == ()


def test_orch_attach_fails_if_a_secret_variable_that_the_job_needs_is_not_set(orch, monkeypatch):
    record_submission("--secret", "LAB_KEY")
    monkeypatch.delenv("LAB_KEY")
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("the background process was started"))
    monkeypatch.setattr("orch_runtime.cluster.submit_host_state.collect", lambda _: {})
    code, _, told = orch("attach", "--job", "mine")
    assert (code, "job mine needs LAB_KEY (--secret), which is not set here" in told) == (2, True)


@pytest.mark.parametrize("command", [["run", "--workers", "2"], ["torchrun", "--nnodes", "2"]])
@pytest.mark.parametrize("on", [["ssh:h1,h2"], ["slurm"], ["kubernetes", "--on-opt", "image=x"]])
def test_a_dry_run_shows_the_python_interpreter_but_not_the_value_of_a_secret(orch, tmp_path, monkeypatch, command, on):
    for program in ("ssh", "sbatch", "kubectl"):  # a dry run only looks for them
        (tmp_path / program).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    words = ["--host", "10.0.0.1", "--dry-run", "--secret", "LAB_KEY", "--agent-python", "/opt/python"]
    code, shown, told = orch(*command, "--on", *on, *words, "train.py")
    assert (code, "/opt/python" in shown, VALUE in shown + told) == (0, True, False)


def test_every_launcher_receives_the_environment_variables_wrapper_command_and_interpreter(tmp_path, monkeypatch):
    monkeypatch.setattr(plugins.Plugins, "make_launcher", lambda *arguments: arguments[-1])
    cluster = ClusterSpec("any", python="/here/python", agent_prefix=("run", "image"), agent_python="python3")
    spec = JobSpec("job", cluster=cluster, variables={"A": "1"}, secrets=("LAB_KEY",))
    command = launcher_factory.make(spec, tmp_path, {}, lambda: ["h:1"], insecure=False)
    assert (command.environment["A"], command.environment["LAB_KEY"]) == ("1", VALUE)
    line = " ".join(command.argv("h1", 2))
    assert " run image python3 -Pm orch_core.cli.main agent --name h1 " in line
    assert VALUE not in line
