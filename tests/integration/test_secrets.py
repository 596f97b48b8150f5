"""A secret is in nothing that orch stores, exports, logs or serves, however it has reached the job."""

import base64
import hashlib
import json
import os
import re
import secrets
import shutil
import stat
import subprocess
import sys
import zipfile
from contextlib import suppress
from pathlib import Path

import pytest

from orch_testing.live import LiveJob
from tests.support import notifications
from tests.support.dashboard_client import DashboardClient

pytestmark = [pytest.mark.live, pytest.mark.always]

SCRIPT = Path(__file__).parents[1] / "scripts/holds_secrets.py"
MARK = secrets.token_hex(6)  # begins every secret but the weak one, and no quoting changes it
WEAK = "hush"
LEAK = re.compile(rf"{MARK}|{base64.b64encode(MARK.encode()).decode()}|\b{WEAK}\b".encode())
USERS_FILES = ("orch.toml", "settings.yaml")
ROUTES = ("job", "cluster", "workers", "events", "history", "incidents", "labels", "traces", "alerts", "alerts/rules")
EXPORTS = {"pt": "run.pt", "safetensors": "model.safetensors", "hf": "hf", "dcp": "dcp"}


def planted_job(folder, api, version, notify_url, *options):
    """Return a job that gets a secret in every way, and the digest that it prints if all of them have arrived."""

    def secret(name):
        return f"{MARK}{name}{version}"

    environment = {
        "DECLARED": secret("declared") + "/+ 'a' \"b\"",
        "WEAK": WEAK,
        "FROM_TOML": secret("toml"),
        "HF_TOKEN": secret("hf"),
        "WANDB_API_KEY": secret("wandb"),
        "MLFLOW_TRACKING_URI": f"https://ada:{secret('mlflow')}@mlflow.invalid",
    }
    typed = {"DATABASE": f"postgres://ada:{secret('database')}@db.invalid/runs", "MY_TOKEN": secret("typed")}
    args = environment["FROM_TOML"], f"https://ada:{secret('argument')}@data.invalid/train"
    digest = hashlib.sha256(repr([*args, *environment.values(), *typed.values()]).encode()).hexdigest()
    environment |= {
        "https_proxy": f"http://ada:{secret('proxy')}@127.0.0.1:9",
        "OTEL_EXPORTER_OTLP_HEADERS": f"x-key={secret('otlp')}",
        "GATE": str(folder / "gate"),
        "PAUSE": "0.05",
        "CRAWL_AT": "10",
        **notifications.DIRECT,
    }
    (folder / "orch.toml").write_text('[run]\nsecret = ["FROM_TOML"]\n')
    (folder / "settings.yaml").write_text(f"token: {environment['HF_TOKEN']}\n")
    options += ("--secret", "DECLARED", "--secret", "WEAK", "--env", "HF_TOKEN", "--coordinators", "1")
    options += tuple(word for name, value in typed.items() for word in ("--env", f"{name}={value}"))
    options += ("--notify", notify_url.replace("://", f"://ada:{secret('notify')}@"))
    options += ("--checkpoint", "shared", "--checkpoint-every", "6")
    script = shutil.copy(SCRIPT, folder)
    return LiveJob(folder, script, api, *args, workers=2, shards=2, options=options, env=environment), digest


def has_secret(data):
    """Return whether `data` holds a secret, also in base64 at any depth."""
    encoded = (match[0] for match in re.finditer(rb"(?:[A-Za-z0-9+/]{4}){6,}", data))
    return bool(LEAK.search(data)) or any(has_secret(base64.b64decode(text)) for text in encoded)


def leaking_files(folder):
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):  # the job deletes older checkpoints
            if path.is_file() and path not in (folder / name for name in USERS_FILES):
                contents = [path.read_bytes()]
                if zipfile.is_zipfile(path):
                    with zipfile.ZipFile(path) as archive:
                        contents += map(archive.read, archive.namelist())
                found += [path] * any(map(has_secret, contents))
    return found


def command_lines(job):
    lines = []
    for pid in job.processes():
        with suppress(FileNotFoundError, ProcessLookupError):
            lines.append(Path(f"/proc/{pid}/cmdline").read_bytes().decode())
    return lines


def assert_no_leak(folder, replies):
    assert [reply for reply in replies if has_secret(reply.encode())] == []
    assert leaking_files(folder) == []


@pytest.mark.parametrize("api", ["own", "accelerate"])
def test_no_secret_is_in_a_file_or_reply_after_kills_a_resume_with_new_values_and_every_export(tmp_path, api):
    is_complete = api == "own"  # the dashboard and the other formats do not depend on the script's API
    (tmp_path / "home/live").mkdir(parents=True, mode=0o755)
    with notifications.receiving() as receiver:
        options = ["--dashboard", "--dashboard-port", "0"] * is_complete
        job, digest = planted_job(tmp_path, api, 1, receiver.url, *options)
        with job:
            job.wait_step(4)
            job.wait_members(2)
            job.wait_out(job.kill_worker("w0.1"))
            job.wait_settled(2)
            replies = [*command_lines(job), job.orch("status", "--json"), job.orch("stacks")]
            if is_complete:
                dashboard = DashboardClient(job.output)
                replies += [json.dumps(dashboard.request(route)) for route in ROUTES]
            job.orch("stop")
            assert job.finish().code == 0
            assert f"has {digest}" in (job.home / "live/logs/w0.2.out").read_text()
        assert stat.S_IMODE((job.home / "live").stat().st_mode) == 0o700
        assert_no_leak(tmp_path, replies)

        command = [sys.executable, "-m", "orch_core.cli.main", "resume", "live"]
        refused = subprocess.run(command, cwd=tmp_path, env=job.env, capture_output=True, text=True, check=False)
        assert (refused.returncode, "does not store" in refused.stderr) == (2, True), refused.stderr

        (tmp_path / "gate").touch()
        (tmp_path / "fail").touch()
        job, digest = planted_job(tmp_path, api, 2, receiver.url, "--resume", "--without", "dashboard")
        with job:
            ended = job.finish()
            assert ended.summary["resumed_at"] > 0
            assert f"has {digest}" in ended.output
            assert "the state is right" in ended.output
            assert (ended.code, "upload has failed: <secret:DECLARED>" in json.dumps(ended.summary)) == (1, True)
            job.env = {name: value for name, value in job.env.items() if not has_secret(value.encode())}
            for form in EXPORTS if is_complete else ["pt"]:
                job.orch("checkpoint", "export", "--format", form, str(tmp_path / EXPORTS[form]))
            queries = [["status"], ["history"], ["logs"], ["checkpoint", "show"], ["resume", "--dry-run"]]
            replies = [refused.stderr, *(job.orch(*query) for query in queries)]
        assert receiver.subjects[-1] == "failed"
        assert_no_leak(tmp_path, [*replies, json.dumps(receiver.messages)])
    assert b"<secret:DECLARED>" in (tmp_path / "run.pt").read_bytes()


def test_no_secret_is_in_a_file_after_a_script_has_failed_with_one_under_orch_torchrun(tmp_path):
    (tmp_path / "fails.py").write_text("import sys\nraise RuntimeError(f'{len(sys.argv[1])} {sys.argv[1]}')\n")
    url = f"https://ada:{MARK}@data.invalid"
    command = [sys.executable, "-m", "orch_core.cli.main", "torchrun", "--max-restarts", "0", "fails.py", url]
    environment = {**os.environ, "ORCH_HOME": str(tmp_path / "home")}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert f"RuntimeError: {len(url)} https://<secret:ORCH_LOGIN_DATA_INVALID:login>@" in ended.stdout + ended.stderr
    assert_no_leak(tmp_path, [ended.stdout, ended.stderr])
