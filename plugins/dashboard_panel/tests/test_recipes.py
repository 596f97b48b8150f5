"""Tests of the manual's recipes for curl, Prometheus and Grafana, against the dashboard of a simulated job.

curl runs as written. The requests of the two servers are replayed from their configurations. The thorough tests also
run an unmodified Prometheus (Debian: `apt-get install prometheus`), which evaluates the dashboard's rules, too.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
import yaml

from orch_testing.polling import hang_limit, wait_until

GUIDE = (Path(__file__).parents[3] / "docs/guide/monitoring.md").read_text()
RULES = str(files("orch_dashboard_panel") / "default_rules.yaml")
WAIT_S = hang_limit(60.0)

pytestmark = pytest.mark.slow
needs_prometheus = pytest.mark.skipif(shutil.which("prometheus") is None, reason="apt-get install prometheus")

Ask = Callable[[str], Any]


@dataclass(frozen=True)
class Dashboard:
    link: str  # the printed address
    folder: Path

    def recipe(self, word: str) -> str:
        """Return the guide's block of code that contains `word`, with this dashboard's address, folder and token."""
        [block] = [block for block in re.findall(r"```\w+\n(.*?)```", GUIDE, re.S) if word in block]
        block = block.replace("localhost:8080", urllib.parse.urlsplit(self.link).netloc)
        block = re.sub(r"[/\w]*\.orch/first", str(self.folder), block)
        return block.replace("TOKEN", (self.folder / "dashboard.token").read_text())


@pytest.fixture(scope="module")
def dashboard(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dashboard]:
    root = tmp_path_factory.mktemp("recipes")
    words = [sys.executable, str(Path(__file__).with_name("synthetic.py")), "--within", str(root)]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        yield Dashboard(child.stdout.readline().strip(), next(root.glob("*/demo")))
        child.stdin.close()
        child.wait(20)


def fetch(url: str, headers: dict[str, str], form: dict[str, object] | None = None) -> bytes:
    body = None if form is None else urllib.parse.urlencode(form).encode()
    with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=WAIT_S) as answer:
        return answer.read()


@pytest.mark.skipif(shutil.which("curl") is None, reason="apt-get install curl")
def test_the_curl_command_prints_the_loss(dashboard: Dashboard) -> None:
    done = subprocess.run(["bash", "-c", dashboard.recipe("curl")], capture_output=True, check=True)
    [series] = json.loads(done.stdout)["data"]["result"]
    assert float(series["value"][1]) > 0


def test_the_scrape_configuration_reaches_the_metrics(dashboard: Dashboard) -> None:
    [scrape] = yaml.safe_load(dashboard.recipe("scrape_configs"))["scrape_configs"]
    [target] = scrape["static_configs"][0]["targets"]
    token = Path(scrape["authorization"]["credentials_file"]).read_text()
    assert b"orch_raft_term{" in fetch(f"http://{target}/metrics", {"Authorization": f"Bearer {token}"})


def test_the_grafana_data_source_passes_its_health_check_lists_metrics_and_draws_one(dashboard: Dashboard) -> None:
    [source] = yaml.safe_load(dashboard.recipe("datasources"))["datasources"]
    headers = {source["jsonData"]["httpHeaderName1"]: source["secureJsonData"]["httpHeaderValue1"]}

    def ask(path: str, **form: object) -> Any:
        return json.loads(fetch(f"{source['url']}/api/v1/{path}", headers, form or None))["data"]

    assert float(ask("query", query="1+1", time=4)["result"][1]) == 2
    assert {"loss", "orch_raft_term"} <= {*ask("label/__name__/values")}
    now = int(time.time())
    [series] = ask("query_range", query="loss", start=now - 60, end=now, step=15)["result"]
    assert len(series["values"]) > 1


@pytest.mark.thorough  # CI does not install the server
@needs_prometheus
def test_promtool_finds_the_default_rules_right() -> None:
    checked = subprocess.run(["promtool", "check", "rules", RULES], capture_output=True, text=True, check=False)
    assert (checked.returncode, "SUCCESS" in checked.stdout) == (0, True), checked.stdout + checked.stderr


@pytest.fixture
def prometheus(dashboard: Dashboard, tmp_path: Path) -> Iterator[Ask]:
    with socket.create_server(("127.0.0.1", 0)) as held:
        free_port = held.getsockname()[1]
    rules = f"global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: ['{RULES}']\n"
    (tmp_path / "prometheus.yml").write_text(rules + dashboard.recipe("scrape_configs"))
    words = ["prometheus", f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
    with (tmp_path / "log").open("w") as log:
        child = subprocess.Popen([*words, f"--web.listen-address=127.0.0.1:{free_port}"], stdout=log, stderr=log)
    try:
        yield lambda path: told(f"http://127.0.0.1:{free_port}/api/v1/{path}")
    finally:
        child.terminate()
        child.wait(20)


def told(address: str) -> Any:
    """Return the `data` field of the JSON response from `address`, or None if the server is not up yet."""
    try:
        with urllib.request.urlopen(address, timeout=10) as answer:
            return json.loads(answer.read())["data"]
    except OSError:
        return None


def when(ask: Callable[[], Any]) -> Any:
    """Poll `ask` until it returns a true value, and return that value."""
    return wait_until(ask, timeout_s=WAIT_S, interval_s=0.1)


@pytest.mark.thorough
@needs_prometheus
def test_prometheus_takes_the_figures_and_evaluates_the_rules(dashboard: Dashboard, prometheus: Ask) -> None:
    def evaluated() -> Any:
        groups = (prometheus("rules") or {"groups": []})["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        return rules if rules and all(rule["health"] != "unknown" for rule in rules) else None

    query = f"query?query={urllib.parse.quote('sum by (orch_process) (orch_raft_term)')}"
    scraped = when(lambda: (prometheus(query) or {"result": []})["result"])
    ours = told(dashboard.link.replace("?", f"api/v1/{query}&"))["result"]

    def values(rows: list[Any]) -> dict[str, float]:
        return {row["metric"]["orch_process"]: float(row["value"][1]) for row in rows}

    assert values(scraped) == values(ours) == {"c0": 4, "c1": 4, "c2": 4}
    assert [(rule["name"], rule["lastError"]) for rule in when(evaluated) if rule["health"] != "ok"] == []
    [target] = prometheus("targets")["activeTargets"]
    assert (target["health"], target["lastError"]) == ("up", "")


@pytest.mark.thorough
@needs_prometheus
def test_prometheus_own_client_reads_the_dashboard_as_a_data_source(dashboard: Dashboard) -> None:
    def query(kind: str, *arguments: str) -> Any:
        command = ["promtool", "query", "--format=json", kind, dashboard.link, *arguments]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    assert len(when(lambda: query("instant", "loss"))) == 1
    assert len(query("range", "loss")[0]["values"]) > 1
    assert {"loss", "orch_raft_term"} <= {*query("labels", "__name__")}
    coordinators = query("labels", "orch_process", "--match=orch_raft_term")
    assert "c1" in coordinators
    assert {series["orch_process"] for series in query("series", "--match=orch_raft_term")} == {*coordinators}
