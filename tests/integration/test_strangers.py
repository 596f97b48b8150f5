"""Who is not part of a job on several hosts: strangers on each of its ports, and hosts that were started otherwise."""

import datetime
import os
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from orch_core.network import certificate_authority, tls
from orch_core.network.certificate_authority import Identity, identity
from orch_testing.live import HANG_S, POLL_S
from orch_testing.netns import Host, Hosts, why_not
from orch_testing.polling import wait_until

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"
TOKEN, ANOTHER = "0123456789abcdef" * 2, "fedcba9876543210" * 2
REPLICAS = ["--replica", "c0=10.77.0.1:4711,4712", "--replica", "c1=10.77.0.2:4711,4712"]
REPLICAS += ["--replica", "c2=10.77.0.2:4713,4714"]
LISTENS = "0A"  # TCP_LISTEN, in /proc/net/tcp
ANSWER_S = 1.0
ALERT = b"\x15"  # the first byte of such a TLS record
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9)  # with which a gRPC client begins

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]


class Site:
    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts, self.folder = hosts, folder
        (folder / "token").write_text(TOKEN)

    def start(self, name: str, host: str, verb: str, *argv: str) -> subprocess.Popen[bytes]:
        """`orch VERB ARGV`, with a folder of its own."""
        env = {**os.environ, "ORCH_HOME": str(self.folder / name), "EPOCHS": "1000", "PAUSE": "0.05"}
        with (self.folder / f"{name}.out").open("wb") as out:
            command = [sys.executable, "-m", "orch_core.cli.main", verb, "--token-file", "token", *argv]
            return self.hosts[host].popen(command, env=env, cwd=self.folder, stdout=out, stderr=out)

    def coordinator(self, name: str, host: str, *options: str) -> subprocess.Popen[bytes]:
        script = ["--job", "far", "--workers", "2", "--checkpoint", "off"]
        return self.start(name, host, "coordinator", "--id", name, *script, *options, str(SMALL))

    def agent(self, name: str, *options: str) -> subprocess.Popen[bytes]:
        join = ["--join", "10.77.0.1:4711", "--host", self.hosts[name].address, "--name", name, "--workers", "1"]
        return self.start(name, name, "agent", *join, *options)

    def said(self, name: str) -> str:
        return (self.folder / f"{name}.out").read_text()

    def until_said(self, name: str, words: str) -> None:
        wait_until(lambda: words in self.said(name), lambda: self.said(name), timeout_s=HANG_S, interval_s=POLL_S)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Hosts(("a", "b")) as hosts:
        yield Site(hosts, tmp_path)


def ports(host: Host) -> set[tuple[str, int]]:
    """Where anything on it listens for other hosts."""

    def reached() -> Iterator[int]:
        for table in ("tcp", "tcp6"):
            for row in Path(f"/proc/thread-self/net/{table}").read_text().splitlines()[1:]:
                _, local, _, state, *_ = row.split()
                port = int(local.rpartition(":")[2], 16)
                with suppress(ConnectionRefusedError):  # it listens on loopback only
                    if state == LISTENS:
                        socket.create_connection((host.address, port), ANSWER_S).close()
                        yield port

    return {(host.address, port) for port in host.call(lambda: set(reached()))}


def is_let_in(address: tuple[str, int], known: Identity, silence_s: float) -> bool:
    """Whether somebody with this certificate is, who does not care whom he talks to.

    A connection that stays open and silent for `silence_s` counts as accepted.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    tls._load(context, known)
    with socket.create_connection(address, HANG_S) as plain:
        with context.wrap_socket(plain, suppress_ragged_eofs=False) as sealed:
            sealed.settimeout(silence_s)
            try:
                return sealed.recv(1) != b""
            except TimeoutError:  # a worker waits for what its caller has to say
                return True
            except ssl.SSLError, ConnectionError:
                return False


def heard_without_tls(address: tuple[str, int]) -> bytes:
    with socket.create_connection(address, HANG_S) as sock:
        try:
            sock.sendall(PREFACE)
            return sock.recv(100)
        except ConnectionError:
            return b""


def expired() -> Identity:
    """Of somebody who once had the token, and now has only a certificate."""
    known = identity(TOKEN)
    key = load_pem_private_key(known.key, None).public_key()
    name = x509.SubjectAlternativeName([x509.DNSName(certificate_authority.NAME)])
    yesterday = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    return known._replace(
        certificate=certificate_authority.sign(certificate_authority.authority_key(TOKEN), "orch", key, name, yesterday)
    )


def test_unauthenticated_clients_get_no_data_from_any_port_of_a_job(site: Site) -> None:
    site.coordinator("c0", "a", *REPLICAS[:2])
    for name in "ab":
        site.agent(name)
    deadline = time.monotonic() + HANG_S
    while len(found := [*ports(site.hosts["a"]), *ports(site.hosts["b"])]) < 4:  # gRPC, Raft, and a worker on each host
        assert time.monotonic() < deadline, (found, site.said("c0"), site.said("a"), site.said("b"))
        time.sleep(POLL_S)
    for address in found:
        visitor = site.hosts["b" if address[0].endswith(".1") else "a"]
        known = {"member": identity(TOKEN), "another job": identity(ANOTHER), "expired": expired()}
        let_in = {
            who: visitor.call(partial(is_let_in, address, certificate, ANSWER_S if who == "member" else HANG_S))
            for who, certificate in known.items()
        }
        assert let_in == {"member": True, "another job": False, "expired": False}, address
        heard = visitor.call(partial(heard_without_tls, address))
        assert heard[:1] in (b"", ALERT), f"{address}: an alert and nothing else"


@pytest.mark.parametrize("insecure", [False, True])
def test_a_mismatch_of_the_insecure_flag_is_reported_on_both_hosts(site: Site, insecure: bool) -> None:
    flag, other = (["--insecure"], []) if insecure else ([], ["--insecure"])
    site.coordinator("c0", "a", *REPLICAS[:2], *flag)
    agent = site.agent("b", *other)
    assert agent.wait(HANG_S) == 2
    theirs, ours = ("with", "without") if insecure else ("without", "with")
    sentence = "was started {} --insecure, and this one {} it: give it on all hosts of a job, or on none"
    assert f"orch: the coordinator at 10.77.0.1:4711 {sentence.format(theirs, ours)}" in site.said("b")
    site.until_said("c0", f" {sentence.format(ours, theirs)}")
    assert "'b' at ipv4:10.77.0.2:" in site.said("c0")


def test_coordinators_detect_a_mismatch_of_the_insecure_flag(site: Site) -> None:
    site.coordinator("c0", "a", *REPLICAS)
    site.until_said("c0", "c0 waits for c1, c2")
    assert site.coordinator("c1", "b", *REPLICAS, "--insecure").wait(HANG_S) == 2
    assert "the coordinator at 10.77.0.1:4711 was started without --insecure" in site.said("c1")
    site.until_said("c0", "'c1' at ipv4:10.77.0.2:")


def test_a_running_agent_reports_that_its_coordinator_was_restarted_as_insecure(site: Site) -> None:
    coordinator = site.coordinator("c0", "a", *REPLICAS[:2])
    for name in "ab":
        site.agent(name)
    site.until_said("b", "2 workers")
    coordinator.kill()
    coordinator.wait()
    site.coordinator("c0", "a", *REPLICAS[:2], "--insecure")
    site.until_said("b", "the coordinator at 10.77.0.1:4711 was started with --insecure, and this one without it")
    site.until_said("c0", " was started without --insecure, and this one with it")
