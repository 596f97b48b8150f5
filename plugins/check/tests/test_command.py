"""`orch check` on real scripts."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parent / "scripts"
EXAMPLES = Path(__file__).parents[3] / "examples"
LOOP = SCRIPTS / "loop.py"
ACCEPT = "--accept-shard-dependence"

pytestmark = [pytest.mark.cold, pytest.mark.timeout(600)]


@pytest.fixture
def check(tmp_path):
    """Return a function that runs the command, asserts that it leaves no file, and returns the report."""

    def check(*words):
        folder = tmp_path / "cwd"
        folder.mkdir()
        done = subprocess.run(
            [sys.executable, "-m", "orch_core.cli.main", "check", "--json", *map(str, words)],
            cwd=folder,
            env=os.environ | {"OMP_NUM_THREADS": "1", "ORCH_HOME": str(folder), "TMPDIR": str(folder)},
            capture_output=True,
            text=True,
            check=False,
        )
        if "this system cannot keep the script" in done.stderr:
            pytest.skip(done.stderr)
        assert re.search("Running: (plain Python|torchrun)", done.stderr)
        assert not list(folder.iterdir())
        print(done.stdout)  # shown if the test fails
        report = json.loads(done.stdout)
        assert report["exit_code"] == done.returncode
        return report

    return check


def result(report):
    return report["exit_code"], [finding["kind"] for finding in report["findings"]]


def values_of_one_rank(report):
    return [note.partition(", which")[0] for note in report["not_compared"] if "rank 0" in note]


@pytest.mark.live
@pytest.mark.parametrize(
    ("variant", "expected"), [("tie", (0, [])), pytest.param("always", (1, ["shards"]), marks=pytest.mark.thorough)]
)
def test_a_tipped_relu_is_told_from_a_small_dependence_on_the_shards(check, variant, expected):
    assert result(check("--steps", "7", Path(__file__).parent / "scripts" / "tie.py", variant)) == expected


def test_a_script_that_fails_under_plain_python_has_its_own_exit_code(check, tmp_path):
    (tmp_path / "train.py").write_text("raise ValueError('no data')")
    report = check(tmp_path / "train.py")
    assert result(report) == (3, [])
    assert "fails under plain Python" in report["error"]["message"]
    assert "ValueError: no data" in report["error"]["output"]


def test_a_script_that_does_not_train_does_not_pass(check, tmp_path):
    (tmp_path / "train.py").write_text("")
    assert result(check(tmp_path / "train.py", "--steps", "of the script")) == (2, [])


@pytest.mark.live
@pytest.mark.proves("check", "orch check")
@pytest.mark.parametrize("isolation", [pytest.param("auto", marks=pytest.mark.thorough), "read-only"])
def test_a_long_training_is_ended_early_and_every_stage_is_verified(check, isolation):
    report = check("--strict", "--isolation", isolation, SCRIPTS / "whole_life.py")
    assert (*result(report), report["verdict"]) == (0, [], "passed")
    assert report["warnings"] == []
    assert {stage["status"] for stage in report["stages"].values()} == {"verified"}
    assert (report["saved_after"], report["killed_after"], report["workers_with_work"]) == (40, 41, 2)
    assert report["files"] == ["epochs.csv", "last.pt", "model.pt"]


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("option", ["--allow-network", "--isolation=none"])
def test_the_end_is_not_reached_where_it_could_harm(check, option):
    report = check(option, LOOP, "short")
    assert (*result(report), report["verdict"], report["files"]) == (2, [], None, [])
    assert "end" in report["not_reached"]


@pytest.mark.live
@pytest.mark.parametrize(
    "loop",
    ["own", *(pytest.param(name, marks=pytest.mark.thorough) for name in ("trainer", "lightning", "accelerate"))],
)
def test_without_a_safe_sandbox_a_stop_and_a_resume_are_verified_but_the_scripts_end_never_runs(check, tmp_path, loop):
    words = [SCRIPTS / "marks_its_end.py"] if loop == "own" else [SCRIPTS / "frameworks.py", loop]
    report = check("--isolation=none", *words, tmp_path / "end")
    assert (*result(report), report["stages"]["resume"]["status"], report["warnings"]) == (2, [], "verified", [])
    assert not [note for note in report["not_compared"] if "stopped job" in note]
    assert not (tmp_path / "end").exists()


@pytest.mark.live
def test_a_contrastive_loss_and_a_lost_iterator_are_found_and_only_the_first_can_be_accepted(check):
    report = check("--steps", "10", ACCEPT, LOOP, "contrastive", "iterator", "noise")
    assert result(report) == (1, ["kill", "shards"])
    kill, shards = report["findings"]
    assert (kill["accepted"], shards["accepted"]) == (False, True)
    assert min(difference["step"] for difference in kill["differences"]) > report["killed_after"] == 4
    assert kill["differences"][0]["quantity"] == "the gradient of 0.weight"
    assert "contrastive" in shards["cause"]


@pytest.mark.live
@pytest.mark.thorough
def test_a_late_difference_is_traced_to_the_optimizer_setting_that_causes_it(check):
    report = check("--steps", "24", ACCEPT, LOOP, "betas", "batch-norm")
    first = report["findings"][0]["differences"][0]
    assert (report["findings"][0]["kind"], first["quantity"]) == ("resume", "the optimizer's betas in group 0")
    assert first["step"] > report["stopped_after"] > 10


@pytest.mark.live
@pytest.mark.parametrize("isolation", ["auto", pytest.param("none", marks=pytest.mark.thorough)])
def test_saves_that_a_kill_prevents_are_found_and_other_files_are_not_blamed(check, isolation):
    report = check("--steps", "10", "--isolation", isolation, LOOP, "saves", "main-only", "first-process")
    assert result(report) == (1, ["kill"])
    assert report["killed_after"] == report["saved_after"] + 1
    assert {"step-9.pt", "main-9.pt"} <= {*report["files"]}
    assert all(re.fullmatch(r"first-\d.pt is missing", one["detail"]) for one in report["findings"][0]["differences"])


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("switches", "kinds", "cause"),
    [
        ("contrastive", ["shards"], "contrastive"),
        ("batch-norm", ["shards"], "BatchNorm"),
        ("iterator", ["kill"], "iterator"),
        ("iterator short", ["kill"], "iterator"),
        ("saves refuses", ["kill"], "set-up"),
    ],
)
def test_faults_are_found(check, switches, kinds, cause):
    report = check(LOOP, *switches.split())
    assert result(report) == (1, kinds)
    assert cause in report["findings"][0]["cause"]


@pytest.mark.live
@pytest.mark.thorough
def test_workers_that_disagree_without_a_kill_do_not_pass(check):
    report = check(LOOP, "generator", "unseeded")
    assert result(report) == (2, [])
    assert "not on two workers" in report["error"]["message"]


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "switches"),
    [
        ("", "counter generator logged-sum"),
        ("", "short"),
        ("", "break"),
        ("--sync paramserver --seed 3 --shards 3", ""),
        ("--isolation read-only", ""),
    ],
)
def test_sound_scripts_pass(check, options, switches):
    report = check(*options.split(), LOOP, *switches.split())
    assert result(report) == (0, [])
    assert ["clock_time" in note for note in report["not_compared"]] == [True]
    assert report["verdict"] == "passed"


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("switch", ["all", "early"])
def test_only_a_save_that_parameter_servers_cannot_serve_is_found(check, switch):
    report = check("--sync", "paramserver", EXAMPLES.parent / "tests" / "scripts" / "saves_optimizer.py", switch)
    assert bool(report["exit_code"]) == (switch == "early")
    assert ("between backward() and optimizer.step()" in json.dumps(report)) == (switch == "early")


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("words", [[LOOP], [SCRIPTS / "frameworks.py", "lightning"]], ids=["loader", "lightning"])
def test_noise_is_no_finding_but_is_named(check, words):
    report = check(*words, "noise")
    assert result(report) == (0, [])
    assert any("random numbers" in note for note in report["not_compared"])
    assert report["verdict"] == "passed_in_part"


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "source"),
    [("trainer push timed", "Trainer"), ("accelerate", "accelerator.log"), ("lightning timed", "self.log")],
)
def test_framework_scripts_pass(check, words, source):
    report = check(SCRIPTS / "frameworks.py", *words.split())
    assert (*result(report), report["gaps"], report["steps"]) == (0, [], [], 48)
    assert f"loss ({source})" in report["compared"]
    assert {stage["status"] for stage in report["stages"].values()} == {"verified"}


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("framework", "not_reached"), [("trainer", []), ("lightning", []), ("accelerate", ["end", "files"])]
)
def test_a_long_training_reaches_its_end_if_the_framework_can_end_it(check, framework, not_reached):
    report = check(SCRIPTS / "frameworks.py", framework, "long")
    assert (*result(report), report["not_reached"]) == (2 if not_reached else 0, [], not_reached)


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("framework", "of_one_rank"),
    [("trainer", []), ("lightning", ["validation (self.log)"]), ("accelerate", ["loss (accelerator.log)"])],
    ids=["trainer", "lightning", "accelerate"],
)
def test_per_worker_batches_agree_with_torchrun(check, framework, of_one_rank):
    report = check("--per-worker-batches", SCRIPTS / "frameworks.py", framework)
    assert (*result(report), report["reference"], report["steps"]) == (0, [], "torchrun", 24)
    assert {stage["status"] for stage in report["stages"].values()} == {"verified"}
    assert values_of_one_rank(report) == of_one_rank


@pytest.mark.live
@pytest.mark.thorough
def test_of_the_validation_results_of_several_lightning_devices_only_the_reduced_ones_are_compared(check):
    report = check(SCRIPTS / "frameworks.py", "lightning", "devices")
    assert (*result(report), report["reference"], report["steps"]) == (0, [], "plain Python", 24)
    assert values_of_one_rank(report) == ["validation (self.log)"]
    assert "reduced (self.log)" in report["compared"]


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "kinds"), [("accumulate", []), ("digits", []), ("bytegpt", []), ("diloco", ["shards"])]
)
def test_the_examples_pass(check, name, kinds):
    report = check(*[ACCEPT] * len(kinds), EXAMPLES / name / "train.py")
    notes = [note for note in report["not_compared"] if "tipped a ReLU" not in note]  # ties depend on the processor
    assert (*result(report), notes) == (0, kinds, [])
    assert {report["stages"][stage]["status"] for stage in ("schedule", "kill", "resume", "end")} == {"verified"}


@pytest.mark.live
@pytest.mark.thorough
def test_the_script_of_the_readme_passes_without_a_caveat(check, tmp_path):
    source = re.search(r"```python\n(# train.py\n.*?)```", (EXAMPLES.parent / "README.md").read_text(), re.DOTALL)[1]
    (tmp_path / "train.py").write_text(source)
    report = check(tmp_path / "train.py")
    assert (report["verdict"], report["warnings"]) == ("passed", [])


@pytest.mark.live
@pytest.mark.parametrize(
    ("mistake", "code", "text"),
    [
        ("cursor", 1, "the same gradient"),
        ("seed", 1, "seeded PyTorch differently"),
        pytest.param("exchanges", 0, "exchanges gradients several times", marks=pytest.mark.thorough),
        pytest.param("none", 0, "", marks=pytest.mark.thorough),
    ],
)
def test_the_mistakes_of_a_port_are_named(check, mistake, code, text):
    report = check("--steps", "7", SCRIPTS / "port.py", mistake)
    advice = [one for one in report["advice"] if "from-ddp.md" in one]
    said = [*(one["cause"] for one in report["findings"] if one["kind"] == "port"), *advice]
    assert (report["exit_code"], [text in one for one in said]) == (code, [True] if text else [])


MUTANTS = {
    "own-checkpoint": ([], "resume", "lr of group 0"),
    "token-count": (["--per-worker-batches"], "shards", "gradients"),
    "final-save": ([], "end", "FileExistsError"),
}


@pytest.mark.live
@pytest.mark.parametrize(
    "name", [name if name == "final-save" else pytest.param(name, marks=pytest.mark.thorough) for name in MUTANTS]
)
def test_a_mutant_of_orch_is_found(check, name):
    options, kind, evidence = MUTANTS[name]
    report = check("--allow-end", *options, SCRIPTS / "mutants.py", name, "mutant")
    assert result(report) == (1, [kind])
    (finding,) = report["findings"]
    assert evidence in f"{finding['differences']} {finding['output']}"
    assert ("another worker may have created" in finding["output"]) == (name == "final-save")


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("name", MUTANTS)
def test_the_script_of_a_mutant_passes_on_orch_itself(check, name):
    options, _, _ = MUTANTS[name]
    assert result(check("--allow-end", "--strict", *options, SCRIPTS / "mutants.py", name)) == (0, [])
