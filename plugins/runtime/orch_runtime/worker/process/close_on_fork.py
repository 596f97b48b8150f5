"""A fork handler that closes a worker's connections in its child processes.

A killed worker is detected because the kernel closes its sockets. A forked child, such as a data loader, would keep
copies of them open and so hide the death. So after every fork the child replaces each connection to another member or
to a coordinator with /dev/null. The descriptor's number stays in use, so an object that still refers to it can do no
harm.
"""

import ctypes
import os
import signal
import socket
import weakref
from collections.abc import Iterable

from orch_core.network import links
from orch_runtime.local import proc

_PR_SET_PDEATHSIG = 1
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
_ports: set[int] = set()


def watch(*sockets: socket.socket) -> None:
    """Close `sockets` in forked children, in addition to those that `orch_core.network.links` has opened."""
    _sockets.update(sockets)


def watch_ports(ports: Iterable[int]) -> None:
    """Close all connections to `ports` in forked children. This is for gRPC, which does not expose its sockets."""
    _ports.update(ports)


def follow_parent(parent: int) -> None:
    """Make the kernel kill this process when the thread that forked it, in the process `parent`, ends."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # the parent has already exited
        os._exit(0)


def _close_inherited_connections() -> None:
    ours = {sock.fileno() for sock in [*_sockets, *links.opened()]} - {-1}
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for fd in ours | (_connected_to(_ports) if _ports else set()):
        os.dup2(null, fd, inheritable=False)
    os.close(null)


def _connected_to(ports: set[int]) -> set[int]:
    descriptors = set()
    for fd, target in proc.own_files().items():
        if not target.startswith("socket:"):
            continue
        try:
            sock = socket.socket(fileno=fd)
        except OSError:
            continue
        try:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.getpeername()[1] in ports:
                descriptors.add(fd)
        except OSError:
            pass  # not connected
        finally:
            sock.detach()
    return descriptors


os.register_at_fork(after_in_child=_close_inherited_connections)
