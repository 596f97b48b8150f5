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

from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.otlp_ports import OtlpPorts
from orch_dashboard_panel.receiver import SIGNALS
from orch_dashboard_panel.store import Store
from orch_dashboard_panel.tokens import SENDER_HEADER, Tokens
from orch_runtime.cluster.dashboard_telemetry import variables

Run = Callable[..., Any]
TOKEN = "0123456789abcdef0123456789abcdef"
HOST = "0.0.0.0"  # reaches this host but is not loopback, so connections are encrypted
EXPORT = f"/{SIGNALS[0].service}/Export"
METRICS_PREFIX = "OTEL_EXPORTER_OTLP_METRICS_"
TIMEOUT_S = 20.0
TOKENS = Tokens("for-programs")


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
        first = OtlpPorts(OtlpIngester(Store()), job(tmp_path, on="ssh:h1", **facts), TOKENS)
        await first.open("127.0.0.1", "", "")
        environment = variables(first.remote_url, tmp_path, TOKEN, {})
        authority, key, certificate = certificates(environment)
        member = grpc.ssl_channel_credentials(authority, key, certificate)
        for credentials in (None, grpc.ssl_channel_credentials(authority)):
            assert await asyncio.to_thread(send, first.remote_url, credentials) is grpc.StatusCode.UNAVAILABLE
        assert await asyncio.to_thread(send, first.remote_url, member) is grpc.StatusCode.OK
        relayed = first.remote_url.replace(HOST, "127.0.0.1")
        assert await asyncio.to_thread(send, relayed, member) is grpc.StatusCode.OK
        await first.close()

        second = OtlpPorts(OtlpIngester(Store()), job(tmp_path, on="ssh:h1", **facts), TOKENS)
        await second.open("127.0.0.1", first.local_url, first.remote_url)
        assert (second.local_url, second.remote_url) == (first.local_url, first.remote_url), "agents still send there"
        await second.close()

    run(main())


@pytest.mark.parametrize("host", ["127.0.0.1", HOST])
def test_local_senders_need_the_senders_token_or_the_api_token(run: Run, tmp_path: Path, host: str) -> None:
    async def main() -> None:
        ports = OtlpPorts(OtlpIngester(Store()), job(tmp_path), TOKENS)
        await ports.open(host, "", "")
        for metadata in ([], [(SENDER_HEADER, "")], [("authorization", f"Bearer {TOKENS.logged}")]):
            assert await asyncio.to_thread(send, ports.local_url, None, metadata) is grpc.StatusCode.UNAUTHENTICATED
        for metadata in ([(SENDER_HEADER, TOKENS.sender)], [("authorization", f"Bearer {TOKENS.api}")]):
            assert await asyncio.to_thread(send, ports.local_url, None, metadata) is grpc.StatusCode.OK
        await ports.close()

    run(main())


@pytest.mark.parametrize("facts", [{}, {"on": ""}])
def test_a_local_job_has_one_port(run: Run, tmp_path: Path, facts: dict[str, str]) -> None:
    async def main() -> None:
        ports = OtlpPorts(OtlpIngester(Store()), job(tmp_path, **facts), TOKENS)
        await ports.open("127.0.0.1", "", "")
        assert ports.remote_url == ""
        await ports.close()

    run(main())
