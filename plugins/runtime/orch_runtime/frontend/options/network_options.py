"""The access-token options and address checks that the commands for multi-host jobs share."""

import os
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.network.certificate_authority import ADVICE, check_random, is_random
from orch_core.network.hosts import leaves_host
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.flag_declaration import Flag, Group, Resume, Secrecy

TOKEN = "ORCH_TOKEN"
TOKEN_FILE = Flag(
    "--token-file", "FILE", Group.HOSTS, Secrecy.PRIVATE, Resume.NOT_KEPT,
    f"The job's token, the same on every host. Default: {TOKEN} in the environment.",
    type=click.Path(path_type=Path, dir_okay=False), listed_after="--insecure",
)  # fmt: skip


def option(*names: str, **more: Any) -> click.Option:
    return click.Option(list(names), **more)


def token_options() -> list[click.Parameter]:
    return [
        TOKEN_FILE.make_option(),
        option(
            "--insecure",
            is_flag=True,
            help="Do not encrypt gradients and weights between hosts: everybody on the network can read them. Give it "
            "on all hosts of a job, or on none.",
        ),
    ]


def token(file: Path | None, *, make: bool) -> str:
    """Read the job's access token, the secret that its hosts share, from `file`.

    If `file` is None, an environment variable is read instead. If `make` is true, a missing file is first created with
    a random token. Raises ConfigurationError if no token can be read.
    """
    if file is None:
        secret = os.environ.get(TOKEN, "")
        if not secret:
            raise ConfigurationError(
                f"the job's token is missing: give --token-file FILE, or {TOKEN} in the environment"
            )
        return secret
    try:
        if make and not file.exists():
            descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "w") as stream:
                stream.write(secrets.token_hex(16) + "\n")
            print_notice(f"a new token is in {file}: copy the file to the other hosts")
        secret = file.read_text().strip()
    except OSError as error:
        raise ConfigurationError(f"the token in {file} cannot be read: {error.strerror or error}") from error
    if not secret:
        raise ConfigurationError(f"{file} is empty: it should hold the job's token")
    return secret


def check_addresses(addresses: Sequence[str], secret: str, *, insecure: bool) -> None:
    """Validate a job's network addresses and its access token `secret`. Raises ConfigurationError.

    Encrypted connections between hosts depend on the token, so a guessable token is an error. It causes only a warning
    when nothing is encrypted, either because all addresses are loopback addresses or because `insecure` is true.
    """
    encrypted = [address for address in addresses if leaves_host(address) and not insecure]
    if encrypted:
        check_random(secret)
    elif not is_random(secret):
        print_notice(f"the token can be guessed, and whoever has it can run code as you: {ADVICE}")
    if insecure:
        warn()


def warn() -> None:
    """Print a warning that `--insecure` disables the encryption of the workers' links."""
    print_notice("--insecure: gradients and weights are sent unencrypted")
