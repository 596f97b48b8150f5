"""What a LightningModule keeps besides its weights survives deaths, with shared batches and with per-worker batches."""

import os
from pathlib import Path

import pytest

from tests.support.frameworks import on_orch, reference

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parent / "scripts" / "stateful.py"
ENVIRONMENT = {"PYTHONPATH": older} if (older := os.environ.get("LIGHTNING")) else {}
COLD = {**ENVIRONMENT, "ORCH_COLD_START": "1"}
WAITS = ["--min-workers", "2"]  # so the new worker computes steps, however short the training is


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("deaths", "options", "env"),
    [
        pytest.param("1@5,0@10", WAITS, ENVIRONMENT, id="in-the-middle"),
        pytest.param("0@15", [], COLD, id="at-the-end-cold"),
    ],
)
def test_lightning_module_state_survives_worker_deaths_and_the_output_matches_plain_python(
    tmp_path, deaths, options, env
):
    found, ended = on_orch(tmp_path / "orch", SCRIPT, "1", deaths=deaths, options=options, env=env)
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "1", env=env), abs=1e-4)
    assert ended.summary["bit_exact"]
    assert "cannot be sent" not in ended.output


@pytest.mark.thorough
def test_per_worker_batches_match_torchrun_regardless_of_the_devices_argument(tmp_path):
    expected = reference(tmp_path / "torchrun", SCRIPT, "2", processes=2, env=ENVIRONMENT)
    options = ["--per-worker-batches", *WAITS]
    found, killed = on_orch(tmp_path / "killed", SCRIPT, "2", deaths="1@5,0@10", options=options, env=ENVIRONMENT)
    assert found == pytest.approx(expected, abs=1e-4)
    options = ["--per-worker-batches", "--shards", "2"]
    _, alone = on_orch(tmp_path / "alone", SCRIPT, "1", workers=1, options=options, env=ENVIRONMENT)
    assert killed.summary["weights_sha256"] == alone.summary["weights_sha256"]


@pytest.mark.thorough
def test_the_history_in_a_librarys_logger_survives_the_death_of_the_main_worker(tmp_path):
    script = SCRIPT.with_stem("history")
    options = [*WAITS, "--checkpoint-every", "4"]
    found, ended = on_orch(tmp_path / "orch", script, deaths="0@10", options=options, env=ENVIRONMENT)
    assert found == pytest.approx(reference(tmp_path / "plain", script, env=ENVIRONMENT), abs=1e-4), ended.output
    assert (ended.summary["warnings"], ended.summary["bit_exact"]) == ([], True)
