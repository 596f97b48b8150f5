"""A resume after the job's runs in MLflow and W&B were deleted, or have other settings. W&B's server is imitated."""

import contextlib
import gzip
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

from tests.support import preloads
from tests.support.projects import needs_trackers, run_project

pytestmark = [pytest.mark.live, needs_trackers]

SCRIPT = Path(__file__).parent / "scripts" / "tracked_loop.py"
PROJECT = {"id": "p", "name": "project", "entity": {"id": "e", "name": "e"}}
CONSTANT = {
    "viewer": {"id": "1", "entity": "e", "username": "e", "flags": "{}", "teams": {"edges": []}},
    "serverInfo": {"cliVersionInfo": {}, "features": []},
    "createRunFiles": {"runID": "b", "uploadHeaders": [], "files": []},
}
EARLIER = {"config": '{"rate": {"value": 0.1}}', "wandbConfig": '{"t": 1}', "summaryMetrics": "{}"}
EARLIER |= {"historyTail": "[]", "eventsTail": "[]", "logLineCount": 0, "historyLineCount": 0, "eventsLineCount": 0}


class Wandb(BaseHTTPRequestHandler):
    def do_POST(self):
        raw = self.rfile.read(int(self.headers.get("content-length", 0)))
        body = json.loads(gzip.decompress(raw) if raw.startswith(b"\x1f\x8b") else raw or b"{}")
        variables, runs = body.get("variables") or {}, self.server.runs
        run = {"id": "b", "name": variables.get("name") or "b", "displayName": "b", "project": PROJECT}
        known = run | EARLIER if runs.get(run["name"]) == "kept" else None
        data = CONSTANT | {"model": PROJECT | {"bucket": known}, "upsertBucket": {"bucket": run}}
        code, answer = 200, {"data": data}
        if "upsertBucket" in body.get("query", "") and variables.get("displayName"):
            runs.setdefault(run["name"], variables["displayName"])
            if run["name"] in self.server.deleted:  # the client would retry the real server's 409 until its timeout
                code, answer = 400, {"errors": [{"message": "the run was previously created and deleted"}]}
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def wandb_server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Wandb) as server:
        server.runs, server.deleted = {}, set()
        (thread := threading.Thread(target=server.serve_forever)).start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def mlflow_runs(folder, name):
    """Return the folders of the runs with a name, oldest first."""
    found = {path.parent: yaml.safe_load(path.read_text()) for path in folder.glob("mlruns/*/*/meta.yaml")}
    return sorted((path for path in found if found[path]["run_name"] == name), key=lambda one: found[one]["start_time"])


def test_tracker_runs_that_were_deleted_or_reject_a_setting_are_replaced_once_with_a_warning(tmp_path):
    with wandb_server() as server:
        variables = {f"WANDB_{kind}_DIR": str(tmp_path) for kind in ("CACHE", "CONFIG", "DATA")}
        variables |= {"WANDB_MODE": "online", "WANDB_BASE_URL": f"http://127.0.0.1:{server.server_port}"}
        variables |= {"WANDB_API_KEY": "0" * 40, "NETRC": str(tmp_path / "netrc"), preloads.VARIABLE: "wandb mlflow"}
        variables["MLFLOW_TRACKING_URI"] = (tmp_path / "mlruns").as_uri()
        options = "--checkpoint-every=4"
        assert run_project(tmp_path, SCRIPT, options=options, RATE="0.1", **variables).code == 1
        server.deleted |= {run for run, name in server.runs.items() if name == "deleted"}
        meta = mlflow_runs(tmp_path, "deleted")[0] / "meta.yaml"
        meta.write_text(meta.read_text().replace("lifecycle_stage: active", "lifecycle_stage: deleted"))
        ended = run_project(tmp_path, SCRIPT, options=f"{options} --resume", RATE="0.01", **variables)
    assert (ended.code, (tmp_path / "killed").exists()) == (0, True), ended.output[-5000:]
    assert sorted(server.runs.values()) == ["deleted", "deleted", "kept"]
    assert len(mlflow_runs(tmp_path, "deleted")) == 2
    for name in ("accelerate", "client"):
        assert [(run / "params/rate").read_text() for run in mlflow_runs(tmp_path, name)] == ["0.1", "0.01"]
    new, of_client = mlflow_runs(tmp_path, "accelerate")[1], mlflow_runs(tmp_path, "client")[1]
    assert ((new / "params/width").read_text(), (new / "tags/owner").read_text()) == ("4", "me")
    assert [line.split()[1] for line in (of_client / "metrics/rate").read_text().splitlines()] == ["0.01"] * 2
    warnings = [text for text in ended.summary["warnings"] if "'s run " in text]
    assert ["continues in the new run" in text for text in warnings] == [True, True, True, True, False]
