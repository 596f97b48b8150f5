"""Tests that only the job's processes, with the environment from their agent, can send telemetry from other hosts."""

import asyncio
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import pytest
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as metrics_pb

from orch_dashboard_panel.access_control import page_token
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.otlp_ports import OtlpPorts
from orch_dashboard_panel.receiver import SIGNALS
from orch_dashboard_panel.store import Store
from orch_runtime.cluster.dashboard_telemetry import variables

Run = Callable[..., Any]
TOKEN = "0123456789abcdef0123456789abcdef"
HOST = "0.0.0.0"  # reaches this host but is not loopback, so connections are encrypted
EXPORT = f"/{SIGNALS[0].service}/Export"
METRICS_PREFIX = "OTEL_EXPORTER_OTLP_METRICS_"
TIMEOUT_S = 20.0


def job(folder: Path, **facts: Any) -> Job:
    described = {"job": "demo", "token": TOKEN, "coordinators": [{"id": "c0", "address": f"{HOST}:1"}], **facts}
    (folder / "job.json").write_text(json.dumps(described))
    return Job(folder)


def certificates(environment: Mapping[str, str]) -> list[bytes]:
    return [
        Path(environment[f"{METRICS_PREFIX}{name}"]).read_bytes()
        for name in ("CERTIFICATE", "CLIENT_KEY", "CLIENT_CERTIFICATE")
    ]


def send(address: str, credentials: grpc.ChannelCredentials | None, metadata: Any = ()) -> grpc.StatusCode:
    target = urlsplit(address).netloc
    with grpc.insecure_channel(target) if credentials is None else grpc.secure_channel(target, credentials) as channel:
        body = metrics_pb.ExportMetricsServiceRequest().SerializeToString()
        try:
            channel.unary_unary(EXPORT)(body, timeout=TIMEOUT_S, metadata=metadata)
        except grpc.RpcError as error:
            code: grpc.StatusCode = error.code()  # type: ignore[attr-defined]
            return code
    return grpc.StatusCode.OK


@pytest.mark.parametrize("facts", [{}, {"insecure": True}, {"coordinators": [{"id": "c0", "address": "127.0.0.1:1"}]}])
def test_only_the_jobs_processes_can_send_from_other_hosts(run: Run, tmp_path: Path, facts: dict[str, Any]) -> None:
    async def main() -> None:
        first = OtlpPorts(OtlpIngester(Store()), job(tmp_path, on="ssh:h1", **facts))
        await first.open("127.0.0.1", "", "")
        environment = variables(first.remote_url, tmp_path, TOKEN, {})
        authority, key, certificate = certificates(environment)
        member = grpc.ssl_channel_credentials(authority, key, certificate)
        for credentials in (None, grpc.ssl_channel_credentials(authority)):
            assert await asyncio.to_thread(send, first.remote_url, credentials) is grpc.StatusCode.UNAVAILABLE
        assert await asyncio.to_thread(send, first.remote_url, member) is grpc.StatusCode.OK
        relayed = first.remote_url.replace(HOST, "127.0.0.1")
        assert await asyncio.to_thread(send, relayed, member) is grpc.StatusCode.OK
        assert await asyncio.to_thread(send, first.local_url, None) is grpc.StatusCode.OK
        await first.close()

        second = OtlpPorts(OtlpIngester(Store()), job(tmp_path, on="ssh:h1", **facts))
        await second.open("127.0.0.1", first.local_url, first.remote_url)
        assert (second.local_url, second.remote_url) == (first.local_url, first.remote_url), "agents still send there"
        await second.close()

    run(main())


def test_other_programs_need_the_page_token_or_the_job_token(run: Run, tmp_path: Path) -> None:
    async def main() -> None:
        ports = OtlpPorts(OtlpIngester(Store()), job(tmp_path))
        await ports.open(HOST, "", "")
        assert await asyncio.to_thread(send, ports.local_url, None) is grpc.StatusCode.UNAUTHENTICATED
        for token in (page_token(TOKEN), TOKEN):
            metadata = [("authorization", f"Bearer {token}")]
            assert await asyncio.to_thread(send, ports.local_url, None, metadata) is grpc.StatusCode.OK
        await ports.close()

    run(main())


def test_a_plugin_without_tls_gets_the_token_with_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        variables("http://h1:1", tmp_path, TOKEN, {})[f"{METRICS_PREFIX}HEADERS"] == f"authorization=Bearer%20{TOKEN}"
    )
    assert "upgrade the plugin" in capsys.readouterr().err


@pytest.mark.parametrize("facts", [{}, {"on": ""}])
def test_a_local_job_has_one_port(run: Run, tmp_path: Path, facts: dict[str, str]) -> None:
    async def main() -> None:
        ports = OtlpPorts(OtlpIngester(Store()), job(tmp_path, **facts))
        await ports.open("127.0.0.1", "", "")
        assert ports.remote_url == ""
        await ports.close()

    run(main())
