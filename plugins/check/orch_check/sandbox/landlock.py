"""Forbids writes and connections with Landlock, which works in containers that allow no namespaces.

Landlock knows ports, but no addresses. A job's processes must reach each other, so the ports that the kernel hands out
stay open. Servers listen on lower ones, such as those of HTTPS, ssh and proxies.
"""

import os
import struct
from collections.abc import Sequence
from pathlib import Path

from orch_check.sandbox.libc import call

# System calls, the same on all architectures.
CREATE_RULESET = 444
ADD_RULE = 445
RESTRICT_SELF = 446

PR_SET_NO_NEW_PRIVS = 38
PATH_BENEATH = 1
NET_PORT = 2
WRITES = 0x7FF2  # write, remove, make, rename and truncate
CONNECT_TCP = 2
TRUNCATE_VERSION = 3  # earlier versions let a process truncate any file
NETWORK_VERSION = 4  # from Linux 6.7 on
PYTORCH_PORTS = (29400, 29500)  # the defaults of a process group's store


def can_forbid_connections() -> bool:
    """Return whether this system's Landlock has rules for the network. Raises OSError if it has no Landlock."""
    return _version() >= NETWORK_VERSION


def confine(folders: Sequence[str], *, network: bool) -> None:
    """Forbid this process and its descendants to write outside `folders`. Raise OSError if Landlock cannot do so.

    Unless `network` is true, also forbid connections to servers where the system allows that.
    """
    if _version() < TRUNCATE_VERSION:
        raise OSError("Landlock protects files completely only from Linux 6.2 on")
    forbids_connections = not network and can_forbid_connections()
    handled = struct.pack("QQ", WRITES, CONNECT_TCP if forbids_connections else 0)
    ruleset = call("syscall", CREATE_RULESET, handled, len(handled), 0)
    for folder in folders:
        descriptor = os.open(folder, os.O_PATH)
        call("syscall", ADD_RULE, ruleset, PATH_BENEATH, struct.pack("=Qi", WRITES, descriptor), 0)
        os.close(descriptor)
    for port in (*_temporary_ports(), *PYTORCH_PORTS) if forbids_connections else ():
        call("syscall", ADD_RULE, ruleset, NET_PORT, struct.pack("QQ", CONNECT_TCP, port), 0)
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call("syscall", RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _version() -> int:
    return call("syscall", CREATE_RULESET, None, 0, 1)


def _temporary_ports() -> range:
    first, last = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    return range(int(first), int(last) + 1)
