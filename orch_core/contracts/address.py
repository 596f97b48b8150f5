"""Parsing and formatting of network addresses in the form ``host:port``, with IPv6 hosts in brackets."""

from orch_core.contracts.errors import ConfigurationError


def split(address: str) -> tuple[str, int]:
    """Split an address into its host and port.

    Args:
        address: An address such as ``10.0.0.5:4711``, ``[::1]:4711`` or ``name:4711``.

    Returns:
        The host, without brackets, and the port.

    Raises:
        ConfigurationError: The address has another form, or the port is out of range.
    """
    host, colon, port = address.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    wrong = not colon or not bare or (":" in bare and bare == host) or not port.isascii() or not port.isdigit()
    if wrong or not 0 <= int(port) < 65536:
        raise ConfigurationError(
            f"{address!r} is not an address: it should look like 10.0.0.5:4711, [::1]:4711 or name:4711"
        )
    return bare, int(port)


def host_of(address: str) -> str:
    """Return the host of a ``host:port`` address, without brackets and without validating the address.

    Workers whose addresses have the same host are treated as running on one machine.
    """
    return address.rpartition(":")[0].strip("[]")


def joined(host: str, port: int) -> str:
    """Format `host` and `port` as ``host:port``, with brackets around an IPv6 host. The inverse of :func:`split`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def listed(text: str) -> tuple[str, ...]:
    """Parse a list of addresses.

    Args:
        text: Addresses separated by commas or white space. A ``#`` starts a comment that ends with the line.

    Returns:
        The addresses, in the order given.

    Raises:
        ConfigurationError: An entry is not a valid address.
    """
    lines = (line.partition("#")[0].replace(",", " ") for line in text.splitlines())
    addresses = tuple(address for line in lines for address in line.split())
    for address in addresses:
        split(address)
    return addresses
