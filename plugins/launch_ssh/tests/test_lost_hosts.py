"""Tests that a job of `orch run --on ssh:...` does not depend on any single host, with a real sshd on each host."""

from pathlib import Path

import pytest

from orch_core.testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support import lost_hosts
from tests.support.launched import Launched

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(400),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


def on(hosts: Hosts, names: str, folder: Path) -> list[str]:
    """Start sshd on the named hosts, and return the options that select them."""
    known = start_servers([hosts[name] for name in names], folder)
    given = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
    return ["--on", f"ssh:{','.join(hosts[name].address for name in names)}", *given]


@pytest.mark.clock
def test_a_job_survives_the_loss_of_its_submitting_host_its_leader_and_a_worker(tmp_path: Path) -> None:
    with Hosts("abcdefz") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bcdef", tmp_path))
        assert "survives the loss of any host" in job.output()
        lost_hosts.lose_three_hosts(job, hosts, hosts["a"], hosts["z"])
