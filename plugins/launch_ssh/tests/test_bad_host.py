"""`orch run --on ssh:...` with three hosts and work for two, of which the first is bad."""

import json
from pathlib import Path

import pytest

from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.scripts import cuda_errors
from tests.support.launched import Launched, members

SCRIPT = Path(cuda_errors.__file__).with_name("bad_host.py")

pytestmark = [
    pytest.mark.live,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


def test_a_bad_host_is_replaced_and_not_used_again(tmp_path: Path) -> None:
    with Hosts(("a", "b", "c", "d")) as hosts, Launched(hosts["a"], tmp_path) as job:
        others = [hosts[name] for name in "bcd"]
        bad, *good = (host.address for host in others)
        given = [w for pair in start_servers(others, tmp_path).items() for w in ("--on-opt", "=".join(map(str, pair)))]
        fault = f"import os\nif os.environ['ORCH_MACHINE'] == {bad!r}: os.environ['FAULT'] = 'full disk'\n"
        (tmp_path / "train.py").write_text(fault + SCRIPT.read_text())
        (tmp_path / "go").touch()
        (tmp_path / "slow").touch()
        options = ("--workers", "2", "--per-host", "1", "--seed", "7", "--max-restarts", "1", "--summary", "s.json")
        job.start_script("--on", f"ssh:{','.join([bad, *good])}", *given, *options, "train.py")

        status = job.wait_for(lambda s: len(members(s)) == 2 and sorted(row["name"] for row in s["hosts"]) == good)
        assert [row["host"] for row in status["set_aside"]] == [bad]
        job.orch("scale", "3")
        assert sorted(row["name"] for row in job.wait_for(lambda s: s["unhosted"])["hosts"]) == good
        job.orch("stop")
        assert job.end() == 0
        assert f"{bad} is handed back, because its host is set aside" in job.output()
        assert json.loads((tmp_path / "s.json").read_text())["lost_steps"] == 0
