"""A job on hosts whose firewalls allow only ssh and the range of `--ports`."""

import json
import re
from pathlib import Path
from urllib.parse import quote
from urllib.request import ProxyHandler, build_opener

import pytest

from orch_testing.live import HANG_S
from orch_testing.netns import why_not
from ssh_servers import SSHD
from ssh_site import SshSite
from tests.support.launched import members

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.skipif(why_not(relayed=True) is not None, reason=str(why_not(relayed=True))),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]

SSH = 22
PORTS = range(7000, 7006)  # as few as the manual says
OPTION = f"{PORTS[0]}-{PORTS[-1]}"


def workers_on_dashboard(site: SshSite) -> set[str]:
    page, token = re.findall(r"dashboard: (http\S+)\?token=(\w+)", site.job.output())[-1]
    url = f"{page}api/v1/query?query={quote('orch_step_number')}&token={token}"

    def ask() -> set[str]:
        with build_opener(ProxyHandler({})).open(url, timeout=HANG_S) as answer:
            return {series["metric"].get("orch_worker") for series in json.load(answer)["data"]["result"]}

    return site.hosts["a"].call(ask)


@pytest.mark.timeout(600)
@pytest.mark.proves("firewalls")
def test_a_job_behind_firewalls_survives_kills_feeds_its_dashboard_and_delivers_its_result(tmp_path: Path) -> None:
    with SshSite(tmp_path, "bc") as site:
        for host in site.hosts:
            site.hosts.set_firewall(host.name, [SSH, *PORTS])
        (site.project / "orch.toml").write_text(f'[run]\nports = "{OPTION}"\n')
        site.start("--dashboard", "--dashboard-port", "0")
        site.kill_worker(site.trains(2))
        last = site.kill_leader()
        site.job.until(lambda: workers_on_dashboard(site) >= {*members(last)})
        site.finish()
        assert not site.events("blocked", "removed")
        assert [*site.project.rglob("model.pt")], site.job.output()[-3000:]


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_a_host_with_closed_ports_stays_out_until_they_are_opened(tmp_path: Path) -> None:
    with SshSite(tmp_path, "bc") as site:
        site.hosts.set_firewall("c", [SSH])
        site.start("--ports", OPTION)
        site.trains(1)
        site.job.until(lambda: re.search(r"cannot connect to it at 10\.77\.0\.3:700\d", site.job.output()))
        site.hosts.set_firewall("c", [SSH, *PORTS])
        site.trains(2)
        site.finish()
        assert len(site.events("view")) == 2
