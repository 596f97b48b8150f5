"""Runs a framework's script under plain Python, torchrun and `orch run`, and returns what it has written.

The script writes its numbers to ``result.json``, and calls :func:`die_at` in each step.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from orch_testing.live import Ended, LiveJob
from tests.support import torchrun_rank
from tests.support.scenarios import HANG_S, numbers

DEATHS = "DEATHS"  # rank@step, separated by commas
ALARMS = ("begins anew", "is left out", "cannot be sent", "may differ", "are not split")


def stop_from_outside() -> None:
    """Run `orch stop` from a worker's script, and wait until that worker has heard of the stop."""
    from orch_runtime.api.training import adapter_session  # a script under torchrun needs no orch

    bridge = adapter_session()._session._bridge
    if not bridge.news.is_stopped:
        subprocess.run([sys.executable, "-m", "orch_core.cli.main", "stop", "--job", "live"], check=True)
        bridge.wait_until(lambda: bridge.news.is_stopped)


def die_at(step: int) -> None:
    """Kill this worker, once, if DEATHS names its rank and this step."""
    death = f"{os.environ.get('RANK')}@{step}"
    if death in os.environ.get(DEATHS, "").split(",") and not Path(f"died-{death}").exists():
        Path(f"died-{death}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def check_curves(folder: Path, script: Path, *args: str, deaths: str, names: set[str]) -> Ended:
    """Assert that the curves of a job with `deaths` have exactly the points that the script logs under plain Python.

    The script writes ``{column: {step: value}}``, which has to include the columns `names`.
    """
    import orch_jobs

    reference(folder / "plain", script, *args)
    expected = json.loads((folder / "plain" / "result.json").read_text())
    assert names <= expected.keys()
    _, ended = on_orch(folder / "orch", script, *args, deaths=deaths, options=["--min-workers", "2"])
    frame = orch_jobs.curves("live", folder / "orch" / "home")
    found = {f"{name} at {step}": one for name in {*frame} & {*expected} for step, one in frame[name].dropna().items()}
    points = {f"{name} at {step}": one for name, curve in expected.items() for step, one in curve.items()}
    assert found == pytest.approx(points, abs=1e-4)
    assert not [name for name in frame if "#" in name], "nothing is recorded twice"
    return ended


def plain_torchrun(processes: int) -> list[str]:
    """Return the words before a script that run it under torchrun, safe from gloo's aborts at exit."""
    options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={processes}"]
    return [sys.executable, "-m", "torch.distributed.run", *options, torchrun_rank.__file__]


def reference(
    folder: Path, script: Path, *args: str, processes: int = 0, env: Mapping[str, str] = {}
) -> dict[str, Any]:
    """Return the script's numbers under plain Python, or under torchrun with this many processes."""
    folder.mkdir(parents=True, exist_ok=True)
    done = subprocess.run(
        [*(plain_torchrun(processes) if processes else [sys.executable]), str(script), *args],
        cwd=folder,
        env={**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **env},
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return result_in(folder)


def on_orch(
    folder: Path,
    script: Path,
    *args: str,
    workers: int = 2,
    deaths: str = "",
    options: Sequence[str] = (),
    env: Mapping[str, str] = {},
) -> tuple[dict[str, Any], Ended]:
    """Return the script's numbers in a job that has to end well, and how it has ended."""
    given = ["--coordinators", "1", "--check-every", "1", *options]
    with LiveJob(
        folder, script, *args, workers=workers, shards=None, options=given, env={**env, DEATHS: deaths}
    ) as job:
        ended = job.finish(HANG_S)
    assert ended.code == 0, ended.output[-4000:]
    assert len([*folder.glob("died-*")]) == len([*filter(None, deaths.split(","))]), ended.output[-4000:]
    return result_in(folder), ended


def check_resumed(folder: Path, script: Path, *args: str, checkpoints: Path, step: int, workers: int = 1) -> None:
    """Resume the stored checkpoint of `step`, and assert that the job ends like plain Python and warns of nothing."""
    place = shutil.copytree(checkpoints, folder / "checkpoints")
    options = ["--coordinators", "1", "--check-every", "1", "--checkpoint", str(place), "--resume-from", str(step)]
    with LiveJob(folder, script, *args, workers=workers, shards=2, options=options, name="old") as job:
        expected = reference(folder / "plain", script, *args)
        ended = job.finish(HANG_S)
    assert ended.code == 0, ended.output[-4000:]
    assert ended.summary is not None
    assert ended.summary["resumed_at"] == step
    differences = _differences(result_in(folder), expected)
    assert not differences, differences
    assert ended.summary["bit_exact"], ended.output[-4000:]
    assert not [line for line in ended.output.splitlines() if any(alarm in line for alarm in ALARMS)], ended.output


def _differences(found: Mapping[str, Any], expected: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    pairs = {name: (found.get(name), expected.get(name)) for name in sorted({*found, *expected})}
    return {name: pair for name, pair in pairs.items() if pair[0] != pytest.approx(pair[1], abs=1e-5)}


def result_in(folder: Path) -> dict[str, Any]:
    return numbers(json.loads((folder / "result.json").read_text()))
