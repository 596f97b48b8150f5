"""An unmodified Prometheus (Debian: `apt-get install prometheus`) scrapes the dashboard and evaluates its rules."""

import json
import shutil
import socket
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from orch_testing.polling import hang_limit, wait_until

RULES = str(files("orch_dashboard_panel") / "default_rules.yaml")
WAIT_S = hang_limit(60.0)
CONFIGURATION = """
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: ['{rules}']
scrape_configs:
- job_name: orch
  honor_labels: true
  static_configs: [{{targets: ['{target}']}}]
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.thorough,  # CI does not install the server
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="apt-get install prometheus"),
]

Ask = Callable[[str], Any]


def test_promtool_finds_the_default_rules_right() -> None:
    checked = subprocess.run(["promtool", "check", "rules", RULES], capture_output=True, text=True, check=False)
    assert (checked.returncode, "SUCCESS" in checked.stdout) == (0, True), checked.stdout + checked.stderr


@pytest.fixture
def dashboard() -> Iterator[str]:
    """Run the dashboard of a simulated job and yield its URL."""
    words = [sys.executable, str(Path(__file__).with_name("synthetic.py"))]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        yield child.stdout.readline().strip()
        child.stdin.close()
        child.wait(20)


@pytest.fixture
def prometheus(dashboard: str, tmp_path: Path) -> Iterator[Ask]:
    with socket.create_server(("127.0.0.1", 0)) as held:
        free_port = held.getsockname()[1]
    target = urllib.parse.urlsplit(dashboard).netloc
    (tmp_path / "prometheus.yml").write_text(CONFIGURATION.format(rules=RULES, target=target))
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


def test_prometheus_takes_the_figures_and_evaluates_the_rules(dashboard: str, prometheus: Ask) -> None:
    def evaluated() -> Any:
        groups = (prometheus("rules") or {"groups": []})["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        return rules if rules and all(rule["health"] != "unknown" for rule in rules) else None

    query = f"query?query={urllib.parse.quote('sum by (orch_process) (orch_raft_term)')}"
    scraped = when(lambda: (prometheus(query) or {"result": []})["result"])
    ours = told(f"{dashboard}api/v1/{query}")["result"]

    def values(rows: list[Any]) -> dict[str, float]:
        return {row["metric"]["orch_process"]: float(row["value"][1]) for row in rows}

    assert values(scraped) == values(ours) == {"c0": 4, "c1": 4, "c2": 4}
    assert [(rule["name"], rule["lastError"]) for rule in when(evaluated) if rule["health"] != "ok"] == []
    [target] = prometheus("targets")["activeTargets"]
    assert (target["health"], target["lastError"]) == ("up", "")


def test_prometheus_own_client_reads_the_dashboard_as_a_data_source(dashboard: str) -> None:
    def query(kind: str, *arguments: str) -> Any:
        command = ["promtool", "query", "--format=json", kind, dashboard, *arguments]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    assert len(when(lambda: query("instant", "loss"))) == 1
    assert len(query("range", "loss")[0]["values"]) > 1
    assert {"loss", "orch_raft_term"} <= {*query("labels", "__name__")}
    coordinators = query("labels", "orch_process", "--match=orch_raft_term")
    assert "c1" in coordinators
    assert {series["orch_process"] for series in query("series", "--match=orch_raft_term")} == {*coordinators}
