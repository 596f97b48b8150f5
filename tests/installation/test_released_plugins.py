"""Real jobs with today's core and the plugins of earlier releases, as after an upgrade that names no extras.

The plugins are built from the repository's history.
"""

import importlib.util
import json
import os
import re
import subprocess
import sys
import tempfile
import urllib.request
import zipfile
from pathlib import Path

import pytest

from orch_testing.live import HANG_S, LiveJob, plain_weights, run_job
from orch_testing.netns import Hosts, why_not
from ray_cluster import RayCluster
from tests.support.frameworks import check_curves
from tests.support.launched import Launched
from tests.support.tiers import thorough_except

ROOT = Path(__file__).parents[2]
SMALL = ROOT / "tests" / "scripts" / "small.py"
RELEASES = ("f5a2894", "aa0622f", "566e0ff", "59abd4f0", "bc9e95a2", "3b084459", "1e3692a1", "f455c589")
ONE_COORDINATOR = ("--coordinators", "1")

pytestmark = [pytest.mark.live, pytest.mark.cold]


@pytest.fixture
def install(tmp_path_factory, monkeypatch):
    """Return a function that makes new processes prefer some plugins of a release to the installed ones."""
    source, site = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("site")

    def install(release, *plugins):
        archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=False)
        if archive.returncode:
            pytest.skip(f"needs a clone with commit {release}")
        subprocess.run(["tar", "x"], cwd=source, input=archive.stdout, check=True)
        for plugin in plugins:
            folder = source / "plugins" / plugin
            wheel = python("-c", "from hatchling.build import *; print(build_wheel('dist'))", cwd=folder).strip()
            with zipfile.ZipFile(folder / "dist" / wheel) as files:
                files.extractall(site)
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(site), str(ROOT)]))
        found = python("-c", f"import importlib.util as u; print(u.find_spec('orch_{plugins[0]}').origin)", cwd=source)
        assert found.startswith(str(site))
        return site

    return install


def python(*words, **options):
    command = [sys.executable, "-P", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * HANG_S, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def orch(*words, **options):
    return python("-m", "orch_core.cli.main", *words, **options)


def shown_step(dashboard):
    with urllib.request.urlopen(f"{dashboard}/api/v1/job", timeout=HANG_S) as answer:
        return json.load(answer)["status"].get("step")


def logging_script(plugin):
    return ROOT / "plugins" / plugin / "tests" / "scripts" / "logs.py"


@pytest.mark.thorough
@pytest.mark.parametrize("release", RELEASES)
def test_a_job_with_plugins_of_an_earlier_release_survives_a_worker_death(install, tmp_path, release):
    expected, gate = plain_weights(SMALL), tmp_path / "gate"
    later = ["checkpoint_local"] * (release in RELEASES[1:]) + ["guard"] * (release in RELEASES[4:])
    install(release, "consensus_raft", "sync_allreduce", "telemetry_otlp", "dashboard_panel", *later)
    options, env = ["--dashboard", "--dashboard-port", "0"], {"GATE": str(gate), "CRAWL_AT": "3"}
    with LiveJob(tmp_path, SMALL, workers=2, options=options, env=env) as job:
        job.wait_step(3)
        address = re.search(r"dashboard: (http://[^/\s]+)", job.output())[1]
        job.until("a step in the dashboard", lambda: shown_step(address))
        job.kill_worker("w0.1")
        gate.touch()
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert (ended.summary["weights_sha256"], len(ended.summary["recoveries"])) == (expected, 1)


@pytest.mark.parametrize(
    ("plugin", "variant", "column"),
    thorough_except(
        [
            in_ci := ("integration_transformers", "accelerate", "early"),
            ("integration_transformers", "trl", "grad_norm"),
            ("integration_lightning", "logger", "logit"),
        ],
        [in_ci],
    ),
)
def test_with_an_old_framework_plugin_a_job_logs_the_same_values_as_plain_python_despite_a_worker_death(
    install, tmp_path, plugin, variant, column
):
    install("bc9e95a2", plugin)
    check_curves(tmp_path, logging_script(plugin), variant, deaths="0@8", names={column})


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("plugin", "variant"), [("integration_transformers", "accelerate"), ("integration_lightning", "logger")]
)
def test_an_old_framework_plugin_that_uses_old_import_paths_gives_the_same_weights_as_the_current_one(
    install, tmp_path_factory, plugin, variant
):
    def weights():
        folder = tmp_path_factory.mktemp("job")
        ended = run_job(folder, logging_script(plugin), variant, workers=2, shards=2, options=ONE_COORDINATOR)
        assert ended.code == 0, ended.output
        return ended.summary["weights_sha256"]

    expected = weights()
    install("59abd4f0", plugin)
    assert weights() == expected


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "release", ["59abd4f0", *(pytest.param(one, marks=pytest.mark.thorough) for one in RELEASES[4:])]
)
def test_commands_from_the_plugins_of_an_earlier_release_work_with_the_current_core(install, tmp_path, release):
    install(release, "check", "jobs", "torchrun", *["replay"] * (release in RELEASES[4:]))
    with LiveJob(tmp_path, SMALL, workers=1, shards=2, options=ONE_COORDINATOR) as job:
        assert job.finish().code == 0
        there = {"cwd": tmp_path, "env": job.env}
        assert job.name in orch("jobs", **there)
        assert "loss" in orch("jobs", "export", job.name, **there)
        if release in RELEASES[4:]:
            orch("replay", "--verify", **there)
        orch("check", "--accept-shard-dependence", SMALL, **there)
        orch("torchrun", "--nproc-per-node", "2", ROOT / "plugins/torchrun/tests/scripts/ddp.py", **there)


@pytest.mark.thorough
def test_a_framework_plugin_that_cannot_be_imported_is_refused_with_the_upgrade_command(install, tmp_path):
    site = install("59abd4f0", "integration_lightning")
    (site / "orch_integration_lightning" / "trainer.py").write_text("import orch_core.removed")
    ended = run_job(tmp_path, logging_script("integration_lightning"), "logger", workers=1, options=ONE_COORDINATOR)
    assert (ended.code, ended.summary["restarts"]) == (2, 0), ended.output
    assert re.search(r"orch: w0\.1: .* run pip install .*\[lightning\]", ended.output)


@pytest.mark.thorough
@pytest.mark.timeout(600)
@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
@pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="`make install-all-tools` installs Ray")
def test_the_ray_launcher_plugin_of_an_earlier_release_still_starts_a_job(install, tmp_path):
    install("566e0ff", "launch_ray")
    with (
        tempfile.TemporaryDirectory(prefix="ray-") as folder,
        Hosts(("a", "b")) as hosts,
        Launched(hosts["a"], tmp_path, RayCluster(hosts, Path(folder)).environment) as job,
    ):
        job.start("--workers", "1", "--on", "ray")
        job.wait_for(lambda status: status["step"])
        job.orch("stop")
        assert job.end() == 0, job.output()
