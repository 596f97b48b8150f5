"""Simulated hosts on one machine: network namespaces on a bridge, with links that can be cut.

This needs Linux, root and iproute2.

::

    with Hosts(("a", "b", "c")) as hosts:
        server = hosts["a"].popen(["orch", "coordinator", ...], cwd=folder)
        hosts.isolate({"a"})               # all packets to and from "a" are now dropped
        hosts.heal()

A cut is silent, like a pulled cable: packets vanish and no connection is reset. No packet filter is needed. Every host
has permanent neighbour entries with the others' MAC addresses, so neither ARP nor neighbour discovery matters, and a
cut replaces an entry with an unused address. A cut affects new and existing connections, IPv4 and IPv6, and optionally
only one direction. It takes 5 ms for two hosts and about 20 ms for seven.

With ``Hosts(names, relayed=True)``, a process takes the place of the bridge (:mod:`orch_testing.packet_relay`). It is
much slower, but can delay and lose packets, and gives hosts firewalls::

    hosts.set_distance(0.25, loss=0.01)
    hosts.set_firewall("b", [22, *range(7000, 7010)])

The namespaces are anonymous. Each exists as long as a descriptor or a process refers to it, and processes started in it
die with their parent. Any number of tests can therefore run at once, and a killed test leaves nothing behind.
"""

import ctypes
import fcntl
import functools
import os
import select
import shutil
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any, BinaryIO, Self

from orch_runtime.api.host import checked_syscall, pidfd_open, pidfd_send_signal
from orch_testing.die_with_parent import end_with_parent
from orch_testing.packet_relay import Conditions, PacketRelay

_SIOCGIFFLAGS = 0x8913
_IFF_RUNNING = 0x40
_TUNSETIFF = 0x400454CA
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000  # frames have no extra header
CARRIER_S = 10.0
_NOBODY = "02:00:00:00:ff:ff"
_END_S = 10.0  # a killed process that is still there after it is stuck in the kernel
_MANY = 250  # hosts in a /24

_libc = ctypes.CDLL(None, use_errno=True)

Link = tuple[str, str]  # from, to


@functools.cache
def why_not(*, relayed: bool = False) -> str | None:
    """Return why simulated hosts cannot be created on this machine, as a reason to skip a test, or None if they can.

    `relayed` is as for :class:`Hosts`.
    """
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [program for program in ("ip", "nsenter") if shutil.which(program) is None]
    if missing:
        return f"network namespaces need {' and '.join(missing)} (iproute2, util-linux)"
    try:
        with Hosts(("a", "b"), relayed=relayed):
            return None
    except OSError as error:
        return f"network namespaces cannot be made here: {error}"


def enter(path: str) -> None:
    """Move the calling thread into the network namespace at `path`. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        checked_syscall(_libc.setns(descriptor, os.CLONE_NEWNET))
    finally:
        os.close(descriptor)


class _Namespace:
    """An anonymous network namespace, kept alive by a descriptor. The constructor raises OSError on failure."""

    def __init__(self) -> None:
        self._descriptor = _in_thread(lambda: checked_syscall(_libc.unshare(os.CLONE_NEWNET)), _this)
        self._closed = False

    @property
    def path(self) -> str:
        """The path of the namespace, for `nsenter --net=PATH` and `ip link ... netns PATH`."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def call[T](self, function: Callable[[], T]) -> T:
        """Call `function` in a thread in this namespace and return its result. Sockets that it creates stay here."""
        return _in_thread(lambda: checked_syscall(_libc.setns(self._descriptor, os.CLONE_NEWNET)), function)

    def pids(self) -> list[int]:
        """Return the pids of all processes in this namespace, however they were started."""
        own = os.fstat(self._descriptor).st_ino
        return [int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit() and _inode(path) == own]

    def close(self) -> None:
        """Kill all processes in the namespace, including any that start meanwhile, wait for them, and release it."""
        if self._closed:
            return
        self._closed = True
        while pids := self.pids():
            for pid in pids:
                _kill(pid)
        os.close(self._descriptor)


class Host(_Namespace):
    """A simulated host: a network namespace with its own loopback and an `eth0` with an IPv4 and an IPv6 address."""

    def __init__(self, name: str, number: int) -> None:
        super().__init__()
        self.name = name
        self.address = f"10.77.0.{number}"
        self.address6 = f"fd77::{number:x}"
        self.mac = f"02:00:00:00:00:{number:02x}"
        self._started: list[subprocess.Popen[Any]] = []

    def popen(self, argv: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Start a program on this host, like `subprocess.Popen`.

        The returned pid is the program's own. The process is killed when the calling thread ends.
        """
        command = ["nsenter", f"--net={self.path}", "--", *argv]
        self._started.append(subprocess.Popen(command, preexec_fn=end_with_parent, **options))
        return self._started[-1]

    def close(self) -> None:
        for process in self._started:
            process.kill()  # it may not even be on the host yet
            process.wait()
        super().close()


class Hosts:
    """A context manager that creates one simulated host per name, numbered from 10.77.0.1 and fd77::1.

    Only hosts that are `relayed` support :meth:`set_distance` and :meth:`set_firewall`.
    """

    def __init__(self, names: Sequence[str], *, relayed: bool = False) -> None:
        if len(set(names)) != len(names) or not 0 < len(names) <= _MANY:
            raise ValueError(f"1 to {_MANY} hosts with different names are wanted, not {list(names)}")
        self._names = tuple(names)
        self._hosts: dict[str, Host] = {}
        self._bridge: _Namespace | None = None
        self._cut: frozenset[Link] = frozenset()
        self._is_relayed = relayed
        self._relay: PacketRelay | None = None
        self._conditions = Conditions()

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    def __iter__(self) -> Iterator[Host]:
        return iter(self._hosts.values())

    def __enter__(self) -> Self:
        """Create the hosts. Raises OSError if the namespaces or their devices cannot be created."""
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def cut(self, one: str, other: str) -> None:
        """Drop all packets between two hosts, in both directions."""
        self._set(self._cut | {(one, other), (other, one)})

    def cut_one_way(self, sender: str, receiver: str) -> None:
        """Drop all packets from `sender` to `receiver`, leaving the other direction unchanged."""
        self._set(self._cut | {(sender, receiver)})

    def isolate(self, names: Collection[str]) -> None:
        """Partition the network, with the hosts in `names` on one side and all others on the other."""
        self._set(self._cut | {(a, b) for a, b in permutations(self._names, 2) if (a in names) != (b in names)})

    def cut_only(self, links: Iterable[Link]) -> None:
        """Drop all packets on the given one-way `links`, and restore all other links."""
        self._set(frozenset(links))

    def heal(self) -> None:
        """Restore all links."""
        self._set(frozenset())

    def set_distance(self, round_trip_s: float, *, loss: float = 0.0, only: Collection[str] | None = None) -> None:
        """Delay each packet by half of `round_trip_s`, and lose it with the probability `loss`.

        If `only` names hosts, packets between two other hosts are not affected.
        """
        distant = None if only is None else tuple(self._hosts[name].mac for name in only)
        self._apply(replace(self._conditions, round_trip_s=round_trip_s, loss=loss, distant=distant))

    def set_firewall(self, name: str, open_ports: Iterable[int] | None) -> None:
        """Silently drop new TCP connections to the host `name`, except to `open_ports`. None removes the firewall.

        The host can still open connections, and existing ones continue.
        """
        mac = self._hosts[name].mac
        firewalls = {other: ports for other, ports in self._conditions.open_ports.items() if other != mac}
        if open_ports is not None:
            firewalls[mac] = frozenset(open_ports)
        self._apply(replace(self._conditions, open_ports=firewalls))

    def close(self) -> None:
        """Kill all processes on the hosts and remove the hosts. May be called more than once."""
        for host in self:
            host.close()
        if self._bridge is not None:
            self._bridge.close()
        if self._relay is not None:
            self._relay.close()
            self._relay = None
        self._hosts.clear()

    def _build(self) -> None:
        for number, name in enumerate(self._names, start=1):
            self._hosts[name] = Host(name, number)
        bridge_devices = []
        if self._is_relayed:
            self._start_relay()
        else:
            bridge_devices = self._build_bridge()
        _configure([(host, [*_interfaces(host), *self._neighbours(host)]) for host in self])
        _await_carriers([*((host, "eth0") for host in self), *bridge_devices])

    def _build_bridge(self) -> list[tuple[_Namespace, str]]:
        """Give each host an `eth0` on a new bridge, and return the devices on the bridge's side."""
        self._bridge = _Namespace()
        _configure([(self._bridge, _bridge(self._hosts.values()))])
        return [*((self._bridge, f"v{number}") for number in range(len(self._hosts))), (self._bridge, "br0")]

    def _start_relay(self) -> None:
        """Give each host an `eth0` that leads to a new packet relay."""
        with ExitStack() as opened:  # the relay has its own descriptors
            devices = {host.mac: opened.enter_context(host.call(_open_tap)).fileno() for host in self}
            self._relay = PacketRelay(devices)
        _configure([(host, [f"link set dev eth0 address {host.mac} txqueuelen 10000"]) for host in self])
        self._apply(self._conditions)

    def _apply(self, conditions: Conditions) -> None:
        if self._relay is None:
            raise ValueError("delay, loss and firewalls need Hosts(names, relayed=True)")
        self._relay.apply(conditions)
        self._conditions = conditions

    def _neighbours(self, host: Host) -> list[str]:
        return [line for other in self if other is not host for line in _neighbour(other, other.mac)]

    def _set(self, cut: frozenset[Link]) -> None:
        changes: dict[str, list[str]] = {}
        for sender, receiver in sorted(cut ^ self._cut):
            other = self._hosts[receiver]
            mac = _NOBODY if (sender, receiver) in cut else other.mac
            changes.setdefault(sender, []).extend(_neighbour(other, mac))
        _configure([(self._hosts[name], lines) for name, lines in changes.items()])
        self._cut = cut


def _await_carriers(devices: Iterable[tuple[_Namespace, str]]) -> None:
    """Wait until all `devices` have a carrier. The kernel may take a second to notice one, and drops packets until
    then.
    """
    patience = time.monotonic() + CARRIER_S
    for namespace, name in devices:
        with namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
            while not _is_running(sock, name):
                if time.monotonic() > patience:
                    raise OSError(f"the network device {name} has no carrier after {CARRIER_S:g} s")
                time.sleep(0.005)


def _is_running(sock: socket.socket, name: str) -> bool:
    told = fcntl.ioctl(sock, _SIOCGIFFLAGS, struct.pack("16sH14x", name.encode(), 0))
    flags: int = struct.unpack("16sH14x", told)[1]
    return bool(flags & _IFF_RUNNING)


def _open_tap() -> BinaryIO:
    """Create the TAP device `eth0` in the calling thread's namespace, and return its other end. Raises OSError."""
    with ExitStack() as on_failure:
        tap = on_failure.enter_context(Path("/dev/net/tun").open("r+b", buffering=0))
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", b"eth0", _IFF_TAP | _IFF_NO_PI))
        os.set_blocking(tap.fileno(), False)
        on_failure.pop_all()
    return tap


def _bridge(hosts: Iterable[Host]) -> list[str]:
    lines = ["link add name br0 type bridge forward_delay 0 mcast_snooping 0", "link set dev br0 up"]
    for number, host in enumerate(hosts):
        lines.append(f"link add name v{number} type veth peer name eth0 address {host.mac} netns {host.path}")
        lines.append(f"link set dev v{number} master br0 up")
    return lines


def _interfaces(host: Host) -> list[str]:
    return [
        "link set dev lo up",
        "link set dev eth0 addrgenmode none",  # no link-local address, which a cut would miss
        "link set dev eth0 up",
        f"address add {host.address}/24 dev eth0",
        f"address add {host.address6}/64 dev eth0 nodad",
    ]


def _neighbour(host: Host, mac: str) -> list[str]:
    return [
        f"neighbour replace {address} lladdr {mac} nud permanent dev eth0" for address in (host.address, host.address6)
    ]


def _configure(batches: Sequence[tuple[_Namespace, list[str]]]) -> None:
    """Run batches of `ip` commands in parallel, so that a partition hits all hosts at once. Raises OSError."""
    running = [_start_ip(namespace, lines) for namespace, lines in batches]
    said = [ip.communicate()[1] for ip in running]
    failed = [words for ip, words in zip(running, said, strict=True) if ip.returncode != 0]
    if failed:
        raise OSError(f"ip says: {failed[0].strip()}")


def _start_ip(namespace: _Namespace, lines: list[str]) -> subprocess.Popen[str]:
    command = ["nsenter", f"--net={namespace.path}", "--", "ip", "-batch", "-"]
    ip = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert ip.stdin is not None
    with suppress(BrokenPipeError):  # ip exited early; communicate() returns its error
        ip.stdin.write("\n".join(lines) + "\n")
        ip.stdin.flush()
    return ip


def _in_thread[T](enter: Callable[[], object], function: Callable[[], T]) -> T:
    """Call `enter` and then `function` in a temporary thread, and return the result of `function`.

    A namespace is a property of a thread, so the caller never has to switch back.
    """
    with ThreadPoolExecutor(1, thread_name_prefix="orch-netns") as thread:
        thread.submit(enter).result()
        return thread.submit(function).result()


def _this() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _inode(process: Path) -> int | None:
    try:
        return (process / "ns" / "net").stat().st_ino
    except OSError:  # it has ended
        return None


def _kill(pid: int) -> None:
    """Kill a process and wait until it is dead. Raises TimeoutError if it survives."""
    try:
        descriptor = pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        with suppress(ProcessLookupError):
            pidfd_send_signal(descriptor, signal.SIGKILL)
        if not select.select([descriptor], [], [], _END_S)[0]:
            raise TimeoutError(f"process {pid} is still there {_END_S:.0f} s after SIGKILL")
    finally:
        os.close(descriptor)
