"""A dashboard on another host: `orch run --on ENGINE --dashboard` shows what its agents and their workers measure.

They send it themselves, to a port of the dashboard that takes the job's certificates only. The agent says so in
OpenTelemetry's own variables, which its workers inherit: any exporter understands them, and queues, timeouts and
the count of what is dropped are those that it has for every receiver.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

from orch_core import network
from orch_core.cli.job_dashboard import OTLP, SIGNALS, sending_to
from orch_core.local.atomic import write_atomically
from orch_core.network.authority import identity

RECEIVER = "ORCH_DASHBOARD"  # what the command that launches an agent tells it: `Dashboard.receiver_for_hosts`
FILES = {"CERTIFICATE": "authority.pem", "CLIENT_KEY": "key.pem", "CLIENT_CERTIFICATE": "certificate.pem"}


def send_to_dashboard(folder: Path, token: str) -> bool:
    """From this process and all that it starts. `folder`: the job's, for certificates. False: there is no dashboard."""
    receiver = os.environ.get(RECEIVER, "")
    if receiver:
        os.environ.update(variables(receiver, folder, token, os.environ))
    return bool(receiver)


def variables(receiver: str, folder: Path, token: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Those of signals that have no endpoint of their own."""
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
    """gRPC would ask the proxy that is meant for the internet."""
    if proxy := network.proxy():
        return {"grpc_proxy": f"http://{proxy}"}
    spared = environment.get("no_grpc_proxy") or environment.get("no_proxy") or environment.get("NO_PROXY")
    return {"no_grpc_proxy": f"{spared},{host}" if spared else host}
