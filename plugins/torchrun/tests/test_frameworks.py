"""Unchanged scripts for FSDP2, the Trainer and Fabric end with the same weights as under torchrun, also after kills."""

import functools
from pathlib import Path

import pytest

from tests.support.frameworks import DEATHS, reference, result_in
from torchrun_jobs import OURS, RESTARTS, run, summary

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

SCRIPTS = Path(__file__).parent / "framework_scripts"
FLAGS = ("--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--coordinators=1", RESTARTS)
KILLS = "1@6,0@10"  # rank@step; the scripts save after steps 4, 8 and 12


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory):
    return functools.cache(lambda script: reference(tmp_path_factory.mktemp("torchrun"), script, processes=2))


@pytest.mark.parametrize(
    ("name", "deaths"),
    [
        pytest.param("fsdp2", KILLS, id="fsdp2-killed", marks=pytest.mark.thorough),
        pytest.param("fsdp2", "", id="fsdp2", marks=pytest.mark.thorough),
        pytest.param("resuming_trainer", KILLS, id="trainer-killed"),
        pytest.param("resuming_trainer", "", id="trainer", marks=pytest.mark.thorough),
        pytest.param("fabric_loop", KILLS, id="fabric-killed", marks=pytest.mark.thorough),
        pytest.param("fabric_loop", "", id="fabric", marks=pytest.mark.thorough),
    ],
)
def test_a_script_ends_with_the_weights_of_an_undisturbed_torchrun(tmp_path, under_torchrun, name, deaths):
    script = SCRIPTS / f"{name}.py"
    code, output = run(OURS, tmp_path, *FLAGS, str(script), GLOO_SOCKET_IFNAME="lo", **{DEATHS: deaths})
    assert code == 0, output[-4000:]
    starts = sorted(int(path.name.removeprefix("began-")) for path in tmp_path.glob("began-*"))
    assert starts == ([0, 4, 8] if deaths else [0]), output[-4000:]
    assert result_in(tmp_path) == under_torchrun(script)
    assert len(summary(tmp_path)["recoveries"]) == len(starts) - 1, output[-4000:]
