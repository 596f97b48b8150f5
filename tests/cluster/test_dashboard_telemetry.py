"""Tests of the variables that an agent sets when the job's dashboard runs on another host."""

import stat
from pathlib import Path

import pytest

from orch_core.contracts.errors import PluginError
from orch_runtime.cluster.dashboard_telemetry import FILES, RECEIVER, send_to_dashboard, variables

TOKEN = "0123456789abcdef0123456789abcdef"
HOST = "10.77.0.1"
OTLP = "OTEL_EXPORTER_OTLP_"


def test_the_jobs_tls_certificates_are_used_only_for_telemetry_sent_to_the_dashboard(tmp_path: Path) -> None:
    told = variables(f"https://{HOST}:1", tmp_path, TOKEN, {f"{OTLP}TRACES_ENDPOINT": "https://jaeger:4317"})
    assert told[f"{OTLP}ENDPOINT"] == f"https://{HOST}:1"
    assert told[f"{OTLP}METRICS_CLIENT_KEY"] == str(tmp_path / "key.pem")
    assert not [name for name in told if "TRACES" in name and "PROTOCOL" not in name]
    assert {stat.S_IMODE((tmp_path / name).stat().st_mode) for name in FILES.values()} == {0o600}


def test_telemetry_to_the_dashboard_bypasses_every_proxy_except_orch_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver = f"https://{HOST}:1"
    assert variables(receiver, tmp_path, TOKEN, {"no_proxy": "a,b"})["no_grpc_proxy"] == f"a,b,{HOST}"
    monkeypatch.setenv("ORCH_PROXY", "relay:3128")
    assert variables(receiver, tmp_path, TOKEN, {})["grpc_proxy"] == "http://relay:3128"


def test_a_receiver_without_encryption_is_refused(tmp_path: Path) -> None:
    with pytest.raises(PluginError, match="without encryption"):
        variables(f"http://{HOST}:1", tmp_path, TOKEN, {})


def test_telemetry_export_to_the_dashboard_is_not_set_up_if_the_job_has_no_dashboard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(RECEIVER, raising=False)
    assert not send_to_dashboard(tmp_path, TOKEN)
    assert not [*tmp_path.iterdir()]
