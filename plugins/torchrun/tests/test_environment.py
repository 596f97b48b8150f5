"""Tests that each process gets the environment, arguments and log files that the installed torchrun gives it."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from orch_testing.netns import Hosts, why_not
from torchrun_jobs import IN_NAMESPACES, OURS, PATIENCE_S, SCRIPTS, THEIRS, run

pytestmark = [pytest.mark.live, pytest.mark.cold, pytest.mark.timeout(2 * PATIENCE_S)]

SCRIPT = str(SCRIPTS / "environment.py")
PAGE = (Path(__file__).parents[3] / "docs/reference/torchrun.md").read_text()
ROWS = PAGE.partition("## Differences from torchrun")[2].partition("\n## ")[0]
ALLOWED = {name for row in re.findall(r"^\| (.*?) \|", ROWS, re.MULTILINE) for name in re.findall(r"`([A-Z_]+)`", row)}
ADDED = {"ORCH_JOB_FOLDER", "ORCH_WORKER", "GRPC_ENABLE_FORK_SUPPORT", "GRPC_VERBOSITY", "TORCHINDUCTOR_CACHE_DIR"}


def facts(folder):
    return {path.stem: json.loads(path.read_text()) for path in folder.glob("*.json")}


def assert_same(ours, theirs, ranks, *, differing):
    assert sorted(ours) == sorted(theirs) == [str(rank) for rank in range(ranks)]
    assert differing | ADDED <= ALLOWED
    for rank in theirs:
        mine, reference = ours[rank].pop("variables"), theirs[rank].pop("variables")
        assert ours[rank] == theirs[rank]
        assert reference.keys() <= mine.keys()
        found = {name for name in mine if mine[name] != reference.get(name)} - {"FACTS"}
        assert found <= differing | ADDED


def test_on_one_host_environment_and_log_files_are_torchruns(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    flags = ["--nproc_per_node=3", "--max-restarts", "2", "--role", "trainer", "-r", "0:1", "-t", "1:3,2:1"]
    flags += [
        "--local-ranks-filter",
        "0,1",
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        "localhost:0",
        "--rdzv-id",
        "r",
    ]
    files, shown = {}, {}
    for name, program in (("ours", OURS), ("theirs", THEIRS)):
        (tmp_path / name).mkdir()
        words = [*flags, "--log-dir", name, SCRIPT, "--rank=${local_rank}", "-m"]
        code, output = run(program, tmp_path, *words, FACTS=name, CUDA_VISIBLE_DEVICES="4,5,6")
        assert code == 0, output
        (logs,) = (tmp_path / name).glob("r_*")
        files[name] = {str(path.relative_to(logs)): path.read_text() for path in logs.rglob("*.log")}
        shown[name] = sorted(re.findall(r"(?:out|err) of \d", output))
    assert files["ours"] == files["theirs"]
    assert len(files["ours"]) == 4
    assert shown["ours"] == shown["theirs"] == ["err of 0", "err of 1", "out of 1"]
    ours = facts(tmp_path / "ours")
    assert re.fullmatch(r".*/ours/r_\w+/attempt_0/2/error.json", ours["2"]["variables"]["TORCHELASTIC_ERROR_FILE"])
    differing = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE"}
    assert_same(ours, facts(tmp_path / "theirs"), 3, differing=differing)


@pytest.mark.thorough
@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_on_two_hosts_with_different_commands_the_environment_is_torchruns(tmp_path):
    with Hosts("ab") as hosts:
        for name, program in (("ours", OURS), ("theirs", THEIRS)):
            (tmp_path / name).mkdir()
            env = {**os.environ, **IN_NAMESPACES, "FACTS": name, "ORCH_HOME": str(tmp_path / ".orch")}
            flags = ["--nnodes", "2", "--master-addr", hosts["b"].address, "--master-port", "29501"]
            commands = [
                hosts[host].popen(
                    [*program, *flags, "--node-rank", rank, "--nproc-per-node", count, *more, SCRIPT, host],
                    cwd=tmp_path,
                    env=env,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                )
                for host, rank, count, more in (("a", "1", "2", ["--virtual-local-rank"]), ("b", "0", "1", []))
            ]
            outputs = [command.communicate(timeout=PATIENCE_S)[0] for command in commands]
            assert [command.returncode for command in commands] == [0, 0], outputs
    differing = {"MASTER_PORT", "TORCHELASTIC_ERROR_FILE"}
    assert_same(facts(tmp_path / "ours"), facts(tmp_path / "theirs"), 3, differing=differing)
