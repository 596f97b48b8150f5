"""Tests that this version opens the job folders and checkpoints of earlier releases.

In the files of 3b084459 and later, each job's token and TLS credentials were replaced after it had ended.
"""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from safetensors.numpy import load_file

import orch_jobs
from orch_consensus_raft.wal import WriteAheadLog
from orch_core.cli.main import main
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import CoordinatorId
from orch_dashboard_panel import page_rules
from orch_dashboard_panel.rule_book import RuleBook
from orch_dashboard_panel.sqlite_storage import TelemetryDatabase
from orch_dashboard_panel.store import Store
from orch_runtime.checkpoints import manifests
from orch_testing.live import LiveJob, run_plain
from tests.support.frameworks import check_resumed
from tests.support.several_hosts import SeveralHosts

STORED = Path(__file__).with_name("stored") / "f5a2894"
CHECKPOINTS = STORED.with_name("aa0622f") / "checkpoints"
SCRIPT = STORED.parents[1] / "scripts" / "small.py"  # it has written them
FROZEN = STORED.with_name("59abd4f0")
CONFIGURED = STORED.with_name("3b084459")
STOPPED = STORED.with_name("1e3692a1")
TABLES = STORED.with_name("f455c589")
INTERRUPTED = STORED.with_name("b5492de6")
SHA256 = "996d5ab50a7790e65b51795fed29f75eadbd0bc45967ccf5fe2460db170fc265"

pytestmark = pytest.mark.always


@pytest.fixture(params=["f5a2894", "aa0622f/job", "566e0ff/job", "59abd4f0/job", "bc9e95a2/job", "3b084459/job"])
def folder(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    shutil.copytree(STORED.parent / request.param, tmp_path, dirs_exist_ok=True)
    return tmp_path / "old"


@pytest.fixture
def orch(folder: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Callable[..., str]:
    monkeypatch.setenv("ORCH_HOME", str(folder.parent))

    def run(*words: str) -> str:
        with pytest.raises(SystemExit) as ended:
            main([*words, "--job", "old"])
        said = capfd.readouterr()
        assert not ended.value.code, said.err
        return said.out

    return run


def test_orch_status_and_orch_logs_show_a_job_of_an_earlier_release(orch: Callable[..., str]) -> None:
    assert "job old: finished, step 15" in orch("status")
    status = json.loads(orch("status", "--json"))
    assert (status["status"], status["step"], status["view"]["members"]) == ("finished", 15, ["w0.1", "w1.1"])
    assert orch("logs") == "w0.1 | THE END 15\n"


# aa0622f has the format of the first.
@pytest.mark.parametrize("folder", ["f5a2894", "566e0ff/job", "1e3692a1/job", "b5492de6/own"], indirect=True)
def test_the_dashboard_loads_the_history_of_a_job_of_an_earlier_release(folder: Path) -> None:
    store, history = Store(), TelemetryDatabase(folder / "dashboard.db")
    history.load(store)
    history.close()
    losses = [series for key, series in store.series.items() if "loss" in str(key)]
    assert losses
    assert {"orch.view"} <= {event.name for event in store.events}


def test_a_job_of_an_earlier_release_is_listed_with_its_final_metrics(folder: Path) -> None:
    [job] = orch_jobs.jobs(folder.parent)
    final = json.loads((folder / "summary.json").read_text())["final"]
    assert (job.name, job.state, job.steps, job.metrics["loss"].last) == ("old", "finished", 15, final["loss"])


@pytest.mark.parametrize("folder", ["566e0ff/job"], indirect=True)
def test_logged_steps_are_read_from_the_dashboard_database_of_an_earlier_release(folder: Path) -> None:
    history = TelemetryDatabase(folder / "dashboard.db")
    steps = [row.step for row in history.logged(0.0, float("inf")) if "loss" in row.values]
    history.close()
    assert steps == [*range(15)]


@pytest.mark.parametrize("folder", ["f5a2894"], indirect=True)
def test_a_coordinator_reads_the_raft_log_of_an_earlier_release(folder: Path) -> None:
    log = WriteAheadLog(folder / "coordinator-c0", CoordinatorId("c0"))
    saved = log.open()
    log.close()
    newest = codec.decode(ClusterState, saved.entries[-1].document)
    assert newest.finished is not None
    assert (newest.finished.steps, newest.finished.weights_sha256) == (15, SHA256)


@pytest.mark.parametrize("folder", ["59abd4f0/job"], indirect=True)
def test_an_old_raft_log_in_which_a_coordinator_was_replaced_can_be_read(folder: Path) -> None:
    log = WriteAheadLog(folder / "coordinator-c0", CoordinatorId("c0"))
    saved = log.open()
    log.close()
    disks = [entry.configuration.voters[CoordinatorId("c1")] for entry in saved.entries if entry.configuration]
    assert disks == ["c6da02771b394c88", "", "f933d5f0ec707443"]
    newest = codec.decode(ClusterState, saved.entries[-1].document)
    assert newest.finished is not None
    assert newest.finished.weights_sha256 == json.loads((folder / "summary.json").read_text())["weights_sha256"]


@pytest.mark.parametrize("folder", ["59abd4f0/job"], indirect=True)
def test_the_loss_curve_of_a_job_of_an_earlier_release_can_be_read(folder: Path) -> None:
    losses = orch_jobs.curves("old", folder.parent)["loss"]
    assert [*losses.index] == [*range(15)]
    assert (losses[0], losses[14]) == (5.3535072803497314, 3.564104437828064)


def test_a_checkpoint_of_an_earlier_release_passes_verification_and_can_be_exported(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for words in (["ls"], ["verify"], ["export", str(tmp_path / "weights.safetensors")]):
        with pytest.raises(SystemExit) as ended:
            main(["checkpoint", *words, "--checkpoint", str(CHECKPOINTS)])
        assert not ended.value.code, capfd.readouterr().err
    assert "1a29ff62cf6-step-000000010-1 is good" in capfd.readouterr().out
    assert (tmp_path / "weights.safetensors").stat().st_size > 2000


@pytest.mark.live
def test_a_job_resumes_from_a_checkpoint_of_an_earlier_release(tmp_path: Path) -> None:
    place = shutil.copytree(CHECKPOINTS, tmp_path / "checkpoints")
    options = ["--coordinators", "1", "--resume", "--checkpoint", str(place)]
    env = {"EPOCHS": "3"}
    with LiveJob(tmp_path, SCRIPT, workers=1, shards=2, options=options, env=env, name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert (ended.summary["resumed_at"], ended.summary["steps"]) == (10, 15)


@pytest.mark.live
@pytest.mark.parametrize(("step", "workers"), [(15, 1), pytest.param(14, 2, marks=pytest.mark.thorough)])
def test_a_job_with_streamed_data_resumes_in_mid_epoch_from_an_old_checkpoint(
    tmp_path: Path, step: int, workers: int
) -> None:
    stored = STORED.with_name("566e0ff")
    check_resumed(tmp_path, stored / "stream.py", checkpoints=stored / "stream", step=step, workers=workers)


@pytest.mark.parametrize("kind", ["allreduce", "paramserver", "topk", "powersgd", "quantized", "sharded"])
def test_an_old_checkpoint_of_a_partly_frozen_model_passes_verification(
    kind: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["checkpoint", "verify", "--checkpoint", str(FROZEN / kind)])
    said = capfd.readouterr()
    assert not ended.value.code, said.err
    assert "-step-000000004-1 is good" in said.out


@pytest.mark.live
@pytest.mark.parametrize(
    "kind",
    [
        "powersgd",
        *(
            pytest.param(kind, marks=pytest.mark.thorough)
            for kind in ("allreduce", "paramserver", "topk", "quantized", "sharded")
        ),
    ],
)
def test_a_partly_frozen_model_resumed_from_an_old_checkpoint_has_the_losses_of_an_uninterrupted_job(
    tmp_path: Path, kind: str
) -> None:
    place = shutil.copytree(FROZEN / kind, tmp_path / "checkpoints")
    options = ["--coordinators", "1", "--min-workers", "2", "--check-every", "1", "--checkpoint", str(place)]
    options += ["--resume", *(["--procs-per-worker", "2"] if kind == "sharded" else ["--sync", kind])]
    with LiveJob(tmp_path, FROZEN / "frozen.py", kind, workers=2, shards=2, options=options, name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert (ended.summary["resumed_at"], ended.summary["steps"], ended.summary["bit_exact"]) == (4, 12, True)
    assert "did not record the hardware" in ended.output
    found, expected = (json.loads((one / "result.json").read_text())["losses"] for one in (tmp_path, FROZEN / kind))
    # These two draw random numbers for a whole bucket, which no longer has the frozen layer. So only the first loss
    # after the resume, which the stored weights decide, is the same.
    same = 5 if kind in ("powersgd", "quantized") else len(expected)
    assert found[:same] == pytest.approx(expected[:same], abs=1e-5)
    assert found == pytest.approx(expected, rel=0.01)
    assert ("the state 'right' of --sync powersgd restarts" in ended.output) == (kind == "powersgd")


@pytest.mark.parametrize("folder", ["bc9e95a2/eventful"], indirect=True)
def test_old_checkpoints_that_share_tensor_files_can_be_read_even_if_marked_as_possibly_corrupt(
    orch, tmp_path: Path
) -> None:
    rows = json.loads(orch("checkpoint", "ls", "--json"))
    assert all(row["pooled_bytes"] for row in rows)
    assert [row["step"] for row in rows if not row["in_doubt"]] == [3, 5, 7, 12, 13]
    assert {row["step"] for row in rows if row["in_doubt"]} == {18}
    for row in rows:
        orch("checkpoint", "export", str(tmp_path / f"{row['name']}.safetensors"), row["name"])
    end = json.loads(orch("status", "--json"))["end"]
    assert (end["checkpoint"]["step"], end["command"].split()[-1]) == (13, "diverge")


@pytest.mark.live
def test_an_old_job_resumes_from_its_last_checkpoint_that_is_not_marked_as_possibly_corrupt(tmp_path: Path) -> None:
    script = STORED.with_name("bc9e95a2") / "eventful.py"
    shutil.copytree(script.with_suffix(""), tmp_path / "home")
    with LiveJob(tmp_path, script, workers=1, shards=2, options=["--resume"], name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert (ended.summary["resumed_at"], ended.summary["steps"]) == (13, 24)
    undisturbed = run_plain(tmp_path / "plain", script, shards=2).summary
    assert ended.summary["final"] == pytest.approx(undisturbed["final"], rel=1e-4)  # another CPU may round otherwise
    assert ended.summary["final"]


def only_fields_of(stored, found):
    """Return parsed JSON without the fields that `stored` lacks, since later releases may add some."""
    if isinstance(stored, dict) and isinstance(found, dict):
        return {name: only_fields_of(stored[name], value) for name, value in found.items() if name in stored}
    if isinstance(stored, list) and isinstance(found, list) and len(stored) == len(found):
        return [*map(only_fields_of, stored, found)]
    return found


@pytest.mark.parametrize("folder", ["3b084459/job"], indirect=True)
def test_orch_history_reports_the_same_for_an_old_job_as_the_release_that_ran_it(orch) -> None:
    stored = json.loads((CONFIGURED / "history.json").read_text())
    assert [(one["kind"], one["cause"]) for one in stored["incidents"]] == [("worker-lost", "SIGKILL")]
    assert only_fields_of(stored, json.loads(orch("history", "--json"))) == stored


@pytest.mark.parametrize("folder", ["3b084459/job"], indirect=True)
def test_the_loss_curve_of_an_old_resumed_job_covers_both_of_its_runs(folder: Path) -> None:
    curves = orch_jobs.curves("old", folder.parent)
    losses = curves["loss"].dropna()
    assert [*losses.index] == [*range(15)]
    assert (losses[0], losses[14]) == (1.938203513622284, 0.6874412000179291)


@pytest.mark.parametrize("folder", ["3b084459/job"], indirect=True)
def test_all_checkpoints_of_an_old_resumed_job_pass_verification_and_the_status_names_the_last(
    orch, folder: Path
) -> None:
    rows = json.loads(orch("checkpoint", "ls", "--json"))
    assert [row["step"] for row in rows] == [4, 8, 10, 12, 15]
    for row in rows:
        assert f"{row['name']} is good" in orch("checkpoint", "verify", row["name"])
    assert json.loads(orch("status", "--json"))["checkpoint"]["step"] == 15


@pytest.mark.parametrize("folder", ["3b084459/job", "1e3692a1/job"], indirect=True)
def test_the_raft_log_of_an_earlier_release_matches_the_jobs_summary_and_its_events_file(folder: Path) -> None:
    log = WriteAheadLog(folder / "coordinator-c0", CoordinatorId("c0"))
    saved = log.open()
    log.close()
    newest = codec.decode(ClusterState, saved.entries[-1].document)
    assert newest.finished is not None
    assert newest.finished.weights_sha256 == json.loads((folder / "summary.json").read_text())["weights_sha256"]
    written = [json.loads(line)["kind"] for line in (folder / "events.jsonl").read_text().splitlines()]
    assert [event.kind for event in newest.events] == written


def test_an_old_configuration_file_gives_the_same_settings_as_in_its_release(
    tmp_path: Path, monkeypatch, capfd
) -> None:
    def settings_of_file(shown):
        return [line.split() for line in shown.splitlines() if "orch.toml" in line]

    shutil.copy(CONFIGURED / "orch.toml", tmp_path)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(["run", "--profile", "careful", "--show-config"])
    shown = capfd.readouterr()
    assert not ended.value.code, shown.err
    expected = settings_of_file((CONFIGURED / "show-config.txt").read_text())
    assert (len(expected), settings_of_file(shown.out)) == (11, expected)


@pytest.mark.live
@pytest.mark.parametrize("has_folder", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_an_old_job_resumed_from_an_early_checkpoint_keeps_its_options_and_repeats_its_losses(
    tmp_path, has_folder
) -> None:
    """Without the job's folder, the options come from the records beside the checkpoints."""
    stored, options = CONFIGURED / "job", ["--resume-from", "8"]
    if has_folder:
        shutil.copytree(stored, tmp_path / "home")
    else:
        shutil.copytree(stored / "old/checkpoints", tmp_path / "store/old")
        options += ["--checkpoint", str(tmp_path / "store")]
    shutil.copy(CONFIGURED / "train.py", tmp_path)
    with LiveJob(tmp_path, "train.py", "3", workers=2, shards=None, options=options, name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output
    before = json.loads((stored / "old/summary.json").read_text())
    assert (ended.summary["resumed_at"], ended.summary["steps"]) == (8, 15)
    assert ended.summary["repeat_with"] == before["repeat_with"]
    spec = job.job_file()["spec"]
    assert (spec["check_every"], spec["checkpoint_every_steps"], spec["keep_last"]) == (2, 4, 9)
    found, expected = (orch_jobs.curves("old", home)["loss"].dropna().loc[8:] for home in (job.home, stored))
    assert [*found] == pytest.approx([*expected], rel=1e-4)  # another CPU may round otherwise
    assert ended.summary["evaluated"] == pytest.approx(before["evaluated"], rel=1e-4)


@pytest.mark.parametrize("folder", ["1e3692a1/job"], indirect=True)
def test_a_job_of_an_earlier_release_that_replaced_a_worker_shows_its_status_history_and_losses(
    orch, folder: Path
) -> None:
    status = json.loads(orch("status", "--json"))
    assert (status["status"], status["step"], status["view"]["members"]) == ("finished", 15, ["w0.1", "w1.2"])
    assert "w0.1 | THE END 15\n" in orch("logs")
    [incident] = json.loads(orch("history", "--json"))["incidents"]
    assert (incident["kind"], incident["cause"]) == ("worker-lost", "SIGKILL")
    expected = json.loads((STOPPED / "losses.json").read_text())["loader"]
    assert [*orch_jobs.curves("old", folder.parent)["loss"]] == expected


@pytest.mark.live
@pytest.mark.parametrize(("kind", "loop"), [("paramserver", "loader"), ("steps", "steps"), ("unsent", "loader")])
def test_a_job_stopped_under_an_earlier_release_resumes_with_the_losses_of_an_uninterrupted_job(
    tmp_path, kind, loop
) -> None:
    shutil.copytree(STOPPED / kind, tmp_path / "home")
    shutil.copy(STOPPED / "train.py", tmp_path)
    store = []
    if kind == "unsent":  # the copy's folder is named after the absolute path of its store, which has moved
        store = ["--checkpoint", str(tmp_path / "store")]
        old, new = (manifests.digest([path])[:8] for path in ("/srv/training/store", store[1]))
        copies = tmp_path / "home/old/unsent"
        (copies / old).rename(copies / new)
    with LiveJob(tmp_path, "train.py", loop, workers=2, shards=None, options=["--resume", *store], name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert (ended.summary["resumed_at"], ended.summary["steps"]) == (7, 15)
    expected = json.loads((STOPPED / "losses.json").read_text())[loop]
    found = orch_jobs.curves("old", job.home)["loss"].dropna()
    assert [*found] == pytest.approx(expected, rel=1e-4)  # another CPU may round otherwise


@pytest.mark.parametrize("folder", ["1e3692a1/unsent"], indirect=True)
def test_an_old_checkpoint_that_never_reached_its_store_can_be_uploaded(orch, tmp_path: Path) -> None:
    [row] = json.loads(orch("checkpoint", "ls", "--json"))
    assert row["step"] == 7
    orch("checkpoint", "copy", str(tmp_path / "store"), row["name"])
    assert f"{row['name']} is good" in orch("checkpoint", "verify", "--checkpoint", str(tmp_path / "store"))


@pytest.mark.parametrize("folder", ["f455c589/tables"], indirect=True)
def test_an_old_checkpoint_with_tables_passes_verification_and_exports_all_rows(orch, tmp_path: Path) -> None:
    assert "-step-000000007-1 is good" in orch("checkpoint", "verify")
    orch("checkpoint", "export", str(tmp_path / "model.safetensors"))
    tensors = load_file(tmp_path / "model.safetensors")
    assert (tensors["users.weight"].shape, tensors["items.weight"].shape) == ((40, 4), (90, 4))
    sums = {name: tensor.astype("float64").sum() for name, tensor in tensors.items()}
    assert sums == pytest.approx(json.loads((TABLES / "expected.json").read_text())["sums"], abs=1e-9)


def script_with_first_shards_loss(folder: Path) -> Path:
    """Copy the script, and let it log what it logged then: after `backward()`, `loss` covered only the first shard."""
    first_shard = "run.log(loss=nn.functional.mse_loss(torch.no_grad()(model)(users[:8], items[:8]), targets[:8]))"
    (script := folder / "train.py").write_text(
        (TABLES / "train.py").read_text().replace("run.log(loss=loss)", first_shard)
    )
    return script


@pytest.mark.live
def test_an_old_job_with_tables_resumes_with_the_losses_of_an_uninterrupted_job(tmp_path: Path) -> None:
    shutil.copytree(TABLES / "tables", tmp_path / "home")
    script_with_first_shards_loss(tmp_path)
    with LiveJob(tmp_path, "train.py", "tables", workers=2, shards=None, options=["--resume"], name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert (ended.summary["resumed_at"], ended.summary["steps"]) == (7, 15)
    expected = json.loads((TABLES / "expected.json").read_text())["losses"]["tables"]
    found = orch_jobs.curves("old", job.home)["loss"].dropna()
    assert [*found] == pytest.approx(expected, rel=1e-4)  # another CPU may round otherwise


def test_the_rules_that_were_added_on_the_page_of_an_earlier_release_stay_in_force(tmp_path: Path) -> None:
    book = RuleBook(tmp_path / "alerts.yaml", TABLES / "page-rules" / page_rules.FILE)
    book.poll()
    assert not book.error
    added = [(rule.name, rule.query, rule.for_s, rule.severity) for rule in book.rules.rules if rule.name in book.added]
    assert added == [("LossHigh", "loss > 5", 30, "error"), ("FewWorkers", "orch_cluster_workers < 2", 0, "warning")]


@pytest.mark.parametrize("folder", ["f455c589/by-hand"], indirect=True)
def test_an_old_job_that_was_started_by_hand_shows_its_status_checkpoints_and_losses(orch, folder: Path) -> None:
    status = json.loads(orch("status", "--json"))
    assert (status["status"], status["step"]) == ("finished", 7)
    assert json.loads(orch("history", "--json"))["incidents"] == []
    assert [row["step"] for row in json.loads(orch("checkpoint", "ls", "--json"))] == [5, 7]
    expected = json.loads((TABLES / "expected.json").read_text())["losses"]["dense"]
    assert [*orch_jobs.curves("old", folder.parent)["loss"]] == expected[:7]


@pytest.mark.live
def test_an_old_job_that_was_started_by_hand_resumes_with_the_losses_of_an_uninterrupted_job(tmp_path: Path) -> None:
    home = shutil.copytree(TABLES / "by-hand", tmp_path / "home")
    script = script_with_first_shards_loss(tmp_path)
    command = json.loads((home / "old@c0/job.json").read_text())["again"]
    with SeveralHosts(tmp_path, script) as job:
        job.start("coordinator", *command, home="home")
        job.wait_until_told("coordinator", "run `orch worker`")
        job.start("a", "worker", home="home")
        job.start("b", "worker", home="home")
        assert [job.end(name) for name in ("a", "b", "coordinator")] == [0, 0, 0], job.outputs()
    summary = json.loads((home / "old@c0/outcome.json").read_text())
    assert (summary["resumed_at"], summary["steps"]) == (7, 15)
    expected = json.loads((TABLES / "expected.json").read_text())["losses"]["dense"]
    found = orch_jobs.curves("old", home)["loss"].dropna()
    assert [*found] == pytest.approx(expected, rel=1e-4)  # another CPU may round otherwise


def expected_of(kind: str) -> dict:
    return json.loads((INTERRUPTED / "expected.json").read_text())[kind]


@pytest.mark.parametrize(
    "folder", ["b5492de6/own", "b5492de6/tables", "b5492de6/accelerated"], indirect=True, ids=lambda path: path[9:]
)
def test_an_old_job_that_ended_early_shows_its_status_and_exports_its_last_weights(
    orch, folder: Path, tmp_path: Path
) -> None:
    expected = expected_of(Path(json.loads((folder / "job.json").read_text())["spec"]["script"]).stem)
    step = expected["stopped_at"]
    status = json.loads(orch("status", "--json"))
    assert (status["step"], status["checkpoint"]["step"]) == (step, step)
    assert json.loads(orch("history", "--json"))["incidents"] == []
    assert [*orch_jobs.curves("old", folder.parent)["loss"].dropna().index] == [*range(step)]
    for row in json.loads(orch("checkpoint", "ls", "--json")):
        assert f"{row['name']} is good" in orch("checkpoint", "verify", row["name"])
    orch("checkpoint", "export", str(tmp_path / "model.safetensors"))
    sums = {name: tensor.astype("float64").sum() for name, tensor in load_file(tmp_path / "model.safetensors").items()}
    assert sums == pytest.approx(expected["sums"], abs=1e-9)


@pytest.mark.parametrize("folder", ["b5492de6/tables"], indirect=True)
def test_an_old_checkpoint_of_format_5_has_changed_rows_and_can_be_copied(orch, tmp_path: Path) -> None:
    manifest = json.loads(orch("checkpoint", "show", "--json"))
    assert manifest["format"] == 5
    assert any(count for part in manifest["parts"] for _, _, count, _ in part["increments"])
    orch("checkpoint", "copy", str(tmp_path / "copy"))
    assert f"{manifest['name']} is good" in orch("checkpoint", "verify", "--checkpoint", str(tmp_path / "copy"))


@pytest.mark.parametrize("folder", ["b5492de6/own"], indirect=True)
def test_the_raft_log_of_an_old_stopped_job_names_its_checkpoints(orch, folder: Path) -> None:
    log = WriteAheadLog(folder / "coordinator-c0", CoordinatorId("c0"))
    saved = log.open()
    log.close()
    newest = codec.decode(ClusterState, saved.entries[-1].document)
    assert newest.stop == "stopped"
    assert [*newest.checkpoints] == [row["name"] for row in json.loads(orch("checkpoint", "ls", "--json"))]


@pytest.mark.live
@pytest.mark.parametrize("kind", ["own", "tables", "accelerated"])
def test_an_old_job_with_kept_state_tables_or_script_variables_resumes_to_the_result_of_an_undisturbed_job(
    tmp_path: Path, kind: str
) -> None:
    shutil.copytree(INTERRUPTED / kind, tmp_path / "home")
    shutil.copy(INTERRUPTED / f"{kind}.py", tmp_path)
    if kind == "own":
        shutil.copytree(INTERRUPTED / "own-files", tmp_path, dirs_exist_ok=True)
    options = ["--resume", "--no-dashboard"]
    with LiveJob(tmp_path, f"{kind}.py", workers=2, shards=None, options=options, name="old") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output
    expected = expected_of(kind)
    assert ended.summary["resumed_at"] == expected["stopped_at"]
    result = {name: pytest.approx(values, abs=1e-4) for name, values in expected["result"].items()}
    assert json.loads((tmp_path / "result.json").read_text()) == result  # another CPU may round otherwise
    if kind == "own":  # that release ran the end of the unfinished epoch at a stop, and recorded its row as provisional
        rows = [f"epoch {epoch} ended after {6 * (epoch + 1)} steps" for epoch in range(3)]
        assert (tmp_path / "epochs.log").read_text().splitlines() == rows
