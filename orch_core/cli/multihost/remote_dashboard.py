"""Configuration that sends a remote agent's telemetry to the dashboard of `orch run --on ENGINE --dashboard`.

Agents and workers export directly to a dashboard port that accepts only the job's credentials. The agent configures
this with the standard OpenTelemetry variables, which its workers inherit. Any exporter understands them, and applies
the same queues, timeouts and counts of dropped data as for any other receiver.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

from orch_core import network
from orch_core.agent.launchers import RECEIVER
from orch_core.cli.job_dashboard import OTLP, SIGNALS, sending_to
from orch_core.local.atomic import write_atomically
from orch_core.network.authority import identity

FILES = {"CERTIFICATE": "authority.pem", "CLIENT_KEY": "key.pem", "CLIENT_CERTIFICATE": "certificate.pem"}


def send_to_dashboard(folder: Path, token: str) -> bool:
    """Direct the telemetry of this process and its children to the launching host's dashboard, if there is one.

    Certificates are written to `folder`, the job folder. Returns whether there is a dashboard.
    """
    receiver = os.environ.get(RECEIVER, "")
    if receiver:
        os.environ.update(variables(receiver, folder, token, os.environ))
    return bool(receiver)


def variables(receiver: str, folder: Path, token: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the OTLP variables that send telemetry to `receiver` with the job's credentials.

    For an https receiver, certificate files are written to `folder`; otherwise the token is sent in a header. Signals
    that have their own endpoint in `environment` keep it.
    """
    if receiver.startswith("https:"):
        known = identity(token)
        for name, text in zip(FILES.values(), (known.authority, known.key, known.certificate), strict=True):
            write_atomically(folder / name, text, mode=0o600)
        proof = {option: str(folder / name) for option, name in FILES.items()}
    else:
        proof = {"HEADERS": f"authorization=Bearer%20{token}"}
    shown = {
        f"{OTLP}{signal}_{option}": value
        for signal in SIGNALS
        if not environment.get(f"{OTLP}{signal}_ENDPOINT")
        for option, value in proof.items()
    }
    return sending_to(receiver, environment) | shown | _way_to(urlsplit(receiver).hostname or "", environment)


def _way_to(host: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the gRPC proxy variables for reaching `host`: through orch's proxy if one is set, otherwise directly.

    By default, gRPC would use the proxy that is configured for the internet.
    """
    if proxy := network.proxy():
        return {"grpc_proxy": f"http://{proxy}"}
    spared = environment.get("no_grpc_proxy") or environment.get("no_proxy") or environment.get("NO_PROXY")
    return {"no_grpc_proxy": f"{spared},{host}" if spared else host}
