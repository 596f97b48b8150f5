"""Tests of the `orch run` parser: orch's options end at the script, and each error quotes the invalid value."""

import os
from importlib.metadata import EntryPoint
from pathlib import Path

import click
import pytest

from orch_core import cgroups, plugins
from orch_core.contracts.errors import PluginError
from orch_core.contracts.job import JobSpec
from orch_core.contracts.options import Option
from orch_core.plugins import Plugins
from orch_runtime.frontend.options import resumed_job, run_checks
from orch_runtime.frontend.options.command_line import split_run
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.resume.find_checkpoints import Resumed
from tests.support.run_options import parse_run


class FakePlugins(Plugins):
    """A plugin registry with allreduce (no options), topk (two options) and raft, none of which must be installed."""

    def __init__(self) -> None:
        super().__init__([EntryPoint("raft", "orch_consensus_raft.plugin", "orch.consensus")])

    def has(self, kind: str, name: str) -> bool:
        return name in ("raft", "allreduce", "topk", "panel", "otlp")

    def load(self, kind: str, name: str) -> object:  # type: ignore[override]
        installed = {
            "consensus": ["raft"],
            "sync": ["allreduce", "topk"],
            "guard": [],
            "dashboard": ["panel"],
            "telemetry": ["otlp"],
        }
        if name not in installed[kind]:
            return super().load(kind, name)
        return self

    def choose_telemetry(self, dashboard: str) -> str:
        self.load("dashboard", dashboard)
        return "otlp"

    def options(self, kind: str, name: str) -> tuple[Option, ...]:
        self.load(kind, name)
        return (Option("ratio", float, 0.01, "share that travels"),) if name == "topk" else ()


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("ORCH_SEED", "ORCH_SHARDS", "ORCH_SUMMARY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(plugins, "installed", FakePlugins)
    (tmp_path / "train.py").write_text("")


def refused(*argv: str) -> str:
    with pytest.raises((click.UsageError, PluginError)) as caught:
        parse_run(argv)
    return caught.value.format_message() if isinstance(caught.value, click.UsageError) else str(caught.value)


def test_the_dashboard_flag_has_a_default_port_and_does_not_take_the_script_as_its_value() -> None:
    assert parse_run(["train.py"]).dashboard_port is None
    shown = parse_run(["--dashboard", "train.py", "--dashboard-port", "1"])
    assert (shown.dashboard_port, shown.asked.script, shown.asked.args) == (8080, "train.py", ("--dashboard-port", "1"))
    assert (shown.asked.telemetry, parse_run(["train.py"]).asked.telemetry) == ("otlp", ""), "something must feed it"
    assert parse_run(["--dashboard_port", "0", "--dashboard", "train.py"]).dashboard_port == 0
    assert "without --dashboard" in refused("--dashboard-port", "8081", "train.py")
    assert "70000" in refused("--dashboard", "--dashboard-port", "70000", "train.py")


def test_the_public_dashboard_url_is_validated_and_gets_a_trailing_slash() -> None:
    shown = parse_run(["--dashboard", "--dashboard-host", "0.0.0.0", "--dashboard-url", "https://c/jobs/x", "train.py"])
    assert (shown.dashboard_host, shown.dashboard_url) == ("0.0.0.0", "https://c/jobs/x/")
    assert "without --dashboard" in refused("--dashboard-host", "0.0.0.0", "train.py")
    for wrong in ("c/jobs/x", "/jobs/x", "ftp://c/", "https://c/?a=b", "https://[c/"):
        assert "it should look like https://" in refused("--dashboard", "--dashboard-url", wrong, "train.py")


def test_the_error_for_a_missing_dashboard_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        FakePlugins, "load", lambda self, kind, name: kind == "dashboard" and Plugins.load(self, kind, name)
    )
    said = refused("--dashboard", "train.py")
    assert "is not installed: run pip install " in said
    assert said.endswith("[dashboard]'")
    assert parse_run(["train.py"]).asked.script == "train.py", "without it nothing changes"


def test_a_script_without_options_gets_the_default_job_spec(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_checks, "gpus", lambda: 0)
    monkeypatch.setattr(cgroups, "cpus", lambda: 16.0)
    said = parse_run(["train.py"])
    assert said == RunOptions(said.asked, coordinators=3)
    assert said.spec("job") == JobSpec(
        "job",
        script="train.py",
        workers=4,
        max_workers=run_checks.MOST_WORKERS,
        shards=4,
        fixed_shards=False,
        checkpoint=said.asked.checkpoint,
        guard="default",
    )


def test_retention_options_are_validated_and_the_keep_last_flag_makes_keep_older_default_to_0() -> None:
    kept = [parse_run([*words, "train.py"]).spec("job") for words in ([], ["--keep-last", "3"], ["--keep-older", "9"])]
    assert [(spec.keep_last, spec.keep_older) for spec in kept] == [(3, 4), (3, 0), (3, 9)]
    assert parse_run(["--keep-best", "val_loss", "train.py"]).spec("job").keep_best == "min:val_loss"
    assert "max:quality or min:quality" in refused("--keep-best", "quality", "train.py")
    assert "--keep-older must be at least 0, not -1" in refused("--keep-older", "-1", "train.py")
    assert "leave one of them out" in refused("--keep-best", "loss", "--checkpoint", "off", "train.py")


def test_the_shard_count_defaults_to_the_worker_count() -> None:
    by_workers = parse_run(["--workers", "5", "train.py"])
    assert (by_workers.asked.shards, by_workers.asked.fixed_shards) == (5, False)
    given = parse_run(["--workers", "2", "--shards", "6", "train.py"])
    assert (given.asked.shards, given.asked.cuts, given.asked.fixed_shards) == (6, (), True)


def test_the_shards_option_accepts_shard_counts_that_change_at_given_steps() -> None:
    options = parse_run(["--shards", "3,5@120,2@300", "train.py"])
    assert (options.asked.shards, options.asked.cuts) == (3, ((120, 5), (300, 2)))
    assert options.spec("job").cuts == options.asked.cuts


def test_the_telemetry_exporter_is_stored_in_the_job_spec() -> None:
    assert parse_run(["--telemetry", "otlp", "train.py"]).spec("job").telemetry == "otlp"
    assert parse_run(["train.py"]).spec("job").telemetry == ""


def test_the_worker_count_defaults_to_the_number_of_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_checks, "gpus", lambda: 8)
    assert parse_run(["train.py"]).asked.workers == 8
    assert parse_run(["--max-workers", "2", "train.py"]).asked.workers == 2


def test_a_host_without_gpus_has_one_worker_per_core_up_to_four(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the cores that the container may use are counted."""
    monkeypatch.setattr(run_checks, "gpus", lambda: 0)
    for cpus, workers in ((0.5, 1), (16.0, 4), (2.5, 2)):
        monkeypatch.setattr(cgroups, "cpus", lambda cpus=cpus: cpus)
        assert parse_run(["train.py"]).asked.workers == workers
    assert parse_run(["--min-workers", "3", "train.py"]).asked.workers == 3


def test_explicit_options_reach_the_job_spec(tmp_path: Path) -> None:
    argv = "--workers 3 --min-workers 2 --max-workers 5 --shards 6 --seed 7 --sync topk --sync-opt ratio=0.5"
    argv += " --coordinators 1 --consensus raft --max-restarts 0 --check-every 1 --job a.b-c_1 --summary s.json"
    argv += " --step-timeout 2.5"
    options = parse_run([*argv.split(), "train.py", "x"])
    summary = tmp_path / "s.json"
    assert options == RunOptions(options.asked, tuple(argv.split()), coordinators=1, job="a.b-c_1", summary=summary)
    assert options.spec("a.b-c_1") == JobSpec(
        name="a.b-c_1",
        seed=7,
        shards=6,
        workers=3,
        min_workers=2,
        max_workers=5,
        max_restarts=0,
        check_every=1,
        step_timeout_s=2.5,
        sync="topk",
        sync_options={"ratio": "0.5"},
        guard="default",
        script="train.py",
        args=("x",),
    )


@pytest.mark.parametrize(
    "argv",
    [
        ["--min-workers", "2", "--workers", "3", "train.py"],
        ["--min_workers", "2", "--workers", "3", "train.py"],
        ["--min-workers=2", "--workers=3", "train.py"],
        ["--min_workers=2", "--workers=3", "train.py"],
        ["--workers", "9", "--min_workers=2", "--workers=3", "--", "train.py"],
    ],
)
def test_options_accept_dashes_or_underscores_and_a_value_after_an_equals_sign_or_a_space(argv: list[str]) -> None:
    options = parse_run(argv)
    assert (options.asked.min_workers, options.asked.workers, options.asked.script) == (2, 3, "train.py")


def test_all_arguments_after_the_script_go_to_the_script() -> None:
    theirs = ["--workers", "7", "--seed=99", "--job", "x y", "--resume", "--summary", "none", "-h0", "--", "--help"]
    options = parse_run(["--workers", "2", "--shards", "6", "--seed", "7", "train.py", *theirs])
    assert (options.asked.workers, options.asked.shards, options.asked.seed, options.job) == (2, 6, 7, None)
    assert options.asked.args == tuple(theirs)


def test_unusual_script_arguments_are_passed_on_unchanged(tmp_path: Path) -> None:
    (tmp_path / "süb dir").mkdir()
    (tmp_path / "süb dir" / "my träin.py").write_text("")
    theirs = ["a b", "", "$HOME", "*.py", "-x=ü", "it's"]
    options = parse_run(["süb dir/my träin.py", *theirs])
    assert (options.asked.script, options.asked.args) == ("süb dir/my träin.py", tuple(theirs))


@pytest.mark.parametrize("argv", [["-m", "json.tool"], ["-mjson.tool"]])
def test_arguments_after_a_module_name_go_to_the_module(argv: list[str]) -> None:
    options = parse_run(["--seed", "7", *argv, "--seed", "8", "-m", "x"])
    assert (options.asked.script, options.asked.module, options.asked.seed) == ("json.tool", True, 7)
    assert options.asked.args == ("--seed", "8", "-m", "x")


def test_a_module_in_the_working_directory_is_found_without_being_imported(tmp_path: Path) -> None:
    (tmp_path / "pack_here").mkdir()
    (tmp_path / "pack_here" / "__init__.py").write_text("raise RuntimeError('imported')")
    (tmp_path / "pack_here" / "train.py").touch()
    assert parse_run(["-m", "pack_here.train"]).asked.script == "pack_here.train"


@pytest.mark.parametrize(
    ("module", "sentence"),
    [
        ("nosuch_pack.train", "there is no module 'nosuch_pack' here (-m nosuch_pack.train)"),
        ("json.nosuch", "there is no module 'json.nosuch' here (-m json.nosuch)"),
        ("outer.inner.nosuch", "there is no module 'outer.inner.nosuch' here (-m outer.inner.nosuch)"),
        ("json.tool.x", "'json.tool' is a module, not a package, so there is no 'json.tool.x' in it"),
        ("email", "'email' is a package without a __main__.py; name a module in it"),
    ],
)
def test_a_module_that_is_not_there_is_refused_before_anything_starts(
    tmp_path: Path, module: str, sentence: str
) -> None:
    (tmp_path / "outer" / "inner").mkdir(parents=True)
    (tmp_path / "outer" / "inner" / "train.py").touch()
    assert parse_run(["-m", "outer.inner.train"]).asked.script == "outer.inner.train"  # without any __init__.py
    assert refused("-m", module) == sentence


def test_orch_run_does_not_check_that_a_module_exists_if_its_package_uses_pkgutil_extend_path(tmp_path: Path) -> None:
    (tmp_path / "spread").mkdir()
    (tmp_path / "spread" / "__init__.py").write_text("__path__ = __import__('pkgutil').extend_path(__path__, __name__)")
    assert parse_run(["-m", "spread.train"]).asked.script == "spread.train"


def test_an_option_value_that_looks_like_a_script_name_is_not_taken_for_the_script(tmp_path: Path) -> None:
    assert parse_run(["--summary", "out.py", "train.py"]).summary == tmp_path / "out.py"


def test_a_negative_number_after_an_option_is_parsed_as_its_value_and_not_as_another_option() -> None:
    assert refused("--workers", "-1", "train.py") == "--workers must be at least 1, not -1"


def test_environment_variables_can_set_the_seed_the_shard_count_and_the_summary_path(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("ORCH_SEED", "5")
    monkeypatch.setenv("ORCH_SHARDS", "4")
    monkeypatch.setenv("ORCH_SUMMARY", "s.json")
    options = parse_run(["train.py"])
    assert (options.asked.seed, options.asked.shards, options.summary) == (5, 4, tmp_path / "s.json")
    assert parse_run(["--seed", "6", "train.py"]).asked.seed == 6


@pytest.mark.parametrize(
    ("name", "value", "parts"),
    [
        ("ORCH_SEED", "often", ["'often'"]),
        ("ORCH_SEED", "-4", ["-4"]),
        ("ORCH_SHARDS", "0", ["0"]),
        ("ORCH_SHARDS", "3,5", ["3,5", "3,5@120"]),
        ("ORCH_SUMMARY", "no/such/s.json", ["no/such"]),
    ],
)
def test_the_error_for_an_invalid_environment_variable_names_the_variable(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, parts: list[str]
) -> None:
    monkeypatch.setenv(name, value)
    sentence = refused("train.py")
    assert all(part in sentence for part in [name, *parts])


@pytest.mark.parametrize(
    ("argv", "parts"),
    [
        (["--workers", "0", "train.py"], ["--workers", "0"]),
        (["--workers", "two", "train.py"], ["--workers", "'two'"]),
        (["--workers", "3", "--min-workers", "5", "train.py"], ["--min-workers 5", "--workers 3"]),
        (["--workers", "3", "--max-workers", "1", "train.py"], ["--max-workers 1", "--workers 3"]),
        (["--min-workers", "3", "--max-workers", "2", "train.py"], ["--min-workers 3", "--max-workers 2"]),
        (["--min-workers", "0", "train.py"], ["--min-workers", "0"]),
        (["--shards", "0", "train.py"], ["--shards", "0"]),
        (["--shards", "x", "train.py"], ["--shards", "x"]),
        (["--shards", "3,5@0", "train.py"], ["--shards", "3,5@0"]),
        (["--shards", "5000", "train.py"], ["--shards", "5000", "4096"]),
        (["--seed", "1.5", "train.py"], ["--seed", "'1.5'"]),
        (["--seed", "-1", "train.py"], ["--seed", "-1"]),
        (["--seed", str(2**63), "train.py"], ["--seed", str(2**63)]),
        (["--coordinators", "2", "train.py"], ["--coordinators", "odd", "2"]),
        (["--coordinators", "0", "train.py"], ["--coordinators", "0"]),
        (["--max-restarts", "-1", "train.py"], ["--max-restarts", "-1"]),
        (["--check-every", "0", "train.py"], ["--check-every", "0"]),
        (["--step-timeout", "0", "train.py"], ["--step-timeout", "more than 0 seconds", "not 0"]),
        (["--step-timeout", "never", "train.py"], ["--step-timeout", "seconds or off", "never"]),
        (["--step-timeout", "inf", "train.py"], ["--step-timeout", "inf"]),
        (["--job", "x y", "train.py"], ["--job", "'x y'"]),
        (["--job", "../up", "train.py"], ["--job", "'../up'"]),
        (["--job", "", "train.py"], ["--job", "''"]),
        (["--skip-steps", "9-3", "train.py"], ["'9-3'", "7,248-300"]),
        (["--guard", "off", "--guard-opt", "spikes=skip", "train.py"], ["no effect with --guard off"]),
        (["--guard-opt", "spikes=skip", "train.py"], ["pip install"]),
        (["--sync-opt", "ratio", "train.py"], ["'ratio'", "NAME=VALUE"]),
        (["--sync-opt", "=3", "train.py"], ["'=3'", "NAME=VALUE"]),
        (["--sync-opt", "k=3", "train.py"], ["'allreduce' has no options", "'k'"]),
        (["--sync", "topk", "--sync-opt", "raito=3", "train.py"], ["'raito'", "did you mean ratio"]),
        (["--sync", "topk", "--sync-opt", "ratio=x", "train.py"], ["ratio", "a number", "'x'"]),
        (
            ["--sync", "none-such", "train.py"],
            ["'none-such'", "(installed: none)", "install the package that has it"],
        ),
        (["--telemetry", "jaeger", "train.py"], ["'jaeger'", "(installed: none)"]),
        (["--telemetry-opt", "folder=x", "train.py"], ["no effect without --telemetry"]),
        (["--consensus-opt", "lease=2", "train.py"], ["'raft' has no options"]),
        (["--dashboard-plugin", "panel", "train.py"], ["add --dashboard"]),
        (["--dashboard", "--dashboard-plugin", "mine", "train.py"], ["no dashboard plugin is called 'mine'"]),
        (["--consensus", "paxos", "train.py"], ["'paxos'", "(installed: raft)"]),
        (["--summary", "no/such/s.json", "train.py"], ["--summary", "no/such"]),
        (["--summary", ".", "train.py"], ["--summary", "folder"]),
        (["nope.py"], ["'nope.py'"]),
        (["--nproc_per_node", "4", "train.py"], ["--nproc_per_node", "torchrun", "--workers N"]),
        (["--nproc-per-node=4", "train.py"], ["torchrun", "--workers N"]),
        (["--tee", "3", "train.py", "a b"], ["orch torchrun --tee 3 train.py 'a b'`", "leave it out"]),
        (["--master_addr", "host", "train.py"], ["torchrun", "--on ssh"]),
        (["trian.py"], ["'trian.py'", "did you mean 'train.py'?"]),
        (["."], ["'.'", "folder"]),
        (["train.py/x"], ["'train.py/x'"]),
        (["a" * 5000], ["cannot be read"]),
        ([], ["SCRIPT"]),
        (["--workers", "2"], ["SCRIPT"]),
        (["--workers"], ["--workers"]),
        (["-m"], ["-m"]),
        (["-m", "no_such_module.train"], ["'no_such_module'"]),
    ],
)
def test_each_invalid_command_line_gives_a_one_sentence_error_with_the_invalid_value(
    argv: list[str], parts: list[str]
) -> None:
    sentence = refused(*argv)
    assert "\n" not in sentence
    for part in parts:
        assert part in sentence


@pytest.mark.parametrize("option", ["--work", "--min", "--sum", "--s"])
def test_abbreviated_options_are_refused(option: str) -> None:
    assert f"'{option}'" in refused(option, "3", "train.py")


@pytest.mark.parametrize("option", ["--precision", "--gpus"])
def test_unsupported_options_are_refused_as_unknown(option: str) -> None:
    assert "No such option" in refused(option, "train.py")


def test_an_unreadable_script_is_refused_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path) != Path("train.py"))  # root may read everything
    assert "cannot be read: permission denied" in refused("train.py")


def test_help_lists_every_option_and_those_of_the_chosen_plugin(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(click.exceptions.Exit):
        parse_run(["--sync", "topk", "--help", "train.py"])
    shown = capsys.readouterr().out
    for option in (
        "--workers",
        "--min-workers",
        "--shards",
        "--seed",
        "--sync-opt",
        "--coordinators",
        "--summary",
        "-m",
    ):
        assert option in shown
    assert "share that travels" in shown
    assert "SCRIPT | -m MODULE" in shown


def test_orch_run_prints_its_help_even_if_the_selected_sync_plugin_is_not_installed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(click.exceptions.Exit):
        parse_run(["--sync=none-such", "--help"])
    assert "--workers" in capsys.readouterr().out


def test_the_command_line_is_split_into_orch_options_the_script_and_the_scripts_arguments() -> None:
    split = split_run(["--a", "1", "--flag", "s.py", "--a", "2"], frozenset({"--a"}))
    assert (split.own, split.script, split.args) == (("--a", "1", "--flag"), "s.py", ("--a", "2"))


@pytest.fixture
def host_with_eight_gpus(monkeypatch, tmp_path):
    """Return the folder that stands for /dev. It has no GPU's file yet."""
    for number in range(8):
        (tmp_path / "proc" / str(number)).mkdir(parents=True)
    (tmp_path / "nvidiactl").touch()
    monkeypatch.setattr(run_checks, "DEVICE_FILES", tmp_path)
    monkeypatch.setattr(run_checks, "DRIVER_GPUS", tmp_path / "proc")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("visible", "gpus"),
    [
        (None, 4),
        ("", 0),
        ("-1", 0),
        ("0,2", 2),
        ("0,1,2,3,4,5", 4),
        ("0,-1,1", 1),
        ("MIG-a,MIG-b,MIG-c,MIG-d,MIG-e", 5),
    ],
)
def test_gpus_are_counted_without_torch(monkeypatch, host_with_eight_gpus, visible, gpus):
    for number in range(5):
        (host_with_eight_gpus / f"nvidia{number}").touch()
    monkeypatch.setattr(os, "access", lambda path, mode: path.name != "nvidia3")  # a cgroup denies that one
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert run_checks.gpus() == gpus


def test_gpus_without_device_files_are_counted_only_if_nvidia_modprobe_is_available(host_with_eight_gpus):
    assert run_checks.gpus() == 0
    (host_with_eight_gpus / "nvidia-modprobe").touch(0o755)
    assert run_checks.gpus() == 8


def test_a_number_after_the_dashboard_flag_is_refused_with_a_hint_to_use_the_port_option():
    with pytest.raises(click.UsageError, match="use --dashboard --dashboard-port 8123 instead"):
        parse_run(["--dashboard", "8123", "train.py"])


@pytest.mark.parametrize(("gpus", "cpus", "workers"), [(8, 2, 4), (5, 2, 2), (0, 6, 3), (0, 1, 1), (0, 64, 4)])
def test_the_default_worker_count_accounts_for_the_processes_per_worker(monkeypatch, gpus, cpus, workers):
    monkeypatch.setattr(run_checks, "gpus", lambda: gpus)
    monkeypatch.setattr(cgroups, "cpus", lambda: cpus)
    assert parse_run(["--procs-per-worker", "2", "train.py"]).asked.workers == workers


@pytest.mark.parametrize("given", ["--sync topk", "--procs-per-worker 65"])
def test_an_option_that_multi_process_workers_do_not_support_gives_a_hint_to_use_torchrun(given):
    message = refused("--procs-per-worker", "2", *given.split(), "train.py")
    assert message.startswith(given)
    assert "orch torchrun" in message


def test_the_network_interface_option_accepts_names_but_no_ip_address():
    assert parse_run(["--interface", "ib0,bond0.12", "train.py"]).asked.interface == "ib0,bond0.12"
    for wrong in ("10.0.0.5", "ib0,10.0.0.5", "fd00::5", "ib0,", "^docker"):
        assert "give the name of a network interface" in refused("--interface", wrong, "train.py")


def test_a_resumed_job_keeps_its_number_of_processes_per_worker_unless_a_flag_overrides_it(monkeypatch):
    resumed = Resumed("job", 0, "checkpoints", ("name",), 5, procs_per_worker=4)
    monkeypatch.setattr(resumed_job, "find", lambda *_: resumed)
    monkeypatch.setattr(run_checks, "gpus", lambda: 8)
    asked = parse_run(["--resume", "train.py"]).asked
    assert (asked.procs_per_worker, asked.workers) == (4, 2)
    assert parse_run(["--resume", "--procs-per-worker", "1", "train.py"]).asked.procs_per_worker == 1


@pytest.mark.parametrize("other", [["--per-worker-batches"], ["--shards", "8,7@5"], ["--procs-per-worker", "2"]])
def test_automatic_resharding_is_refused_with_options_that_fix_the_shard_count(other: list[str]) -> None:
    assert f"--recut-after does not work with {other[0]}" in refused("--recut-after", "60", *other, "train.py")


def test_automatic_resharding_is_off_by_default_and_needs_a_positive_delay() -> None:
    assert parse_run(["train.py"]).asked.recut_after_s is None
    assert parse_run(["--recut-after", "1.5", "--shards", "16", "train.py"]).asked.recut_after_s == 1.5
    assert "more than 0 seconds" in refused("--recut-after", "0", "train.py")
