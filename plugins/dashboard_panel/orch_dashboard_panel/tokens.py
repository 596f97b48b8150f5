"""The dashboard's tokens, and what each of them permits.

The *API token* is for programs. It is stored in the job's folder, is never printed, and outlasts restarts and resumes,
so that Prometheus and Grafana are configured once. Every printed token is random and expires with its dashboard.

Output that does not go to a terminal may end up in a log that colleagues read. The token printed there works only on
connections that the job's owner has opened on this host, which includes the owner's SSH tunnels.

The job's own token, which permits running code, is neither accepted nor used to derive another: this server's traffic
is not encrypted, and several jobs may share one token file.
"""

import contextlib
import enum
import hashlib
import hmac
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_core.filesystem import write_atomically

FILE: Final = "dashboard.token"
COOKIE: Final = "orch_dashboard"
#: The header for `Tokens.sender`. A script's exporter may need ``authorization`` for a receiver of its own.
SENDER_HEADER: Final = "orch-telemetry-token"


class Access(enum.IntEnum):
    """What a token permits. Each level includes the lower ones."""

    GUEST = enum.auto()  # this job's pages, API and buttons
    JOB = enum.auto()  # also the workers' output and stacks
    ALL_JOBS = enum.auto()  # also the owner's other jobs


@dataclass(frozen=True, slots=True)
class Grant:
    """The permission that belongs to one token or cookie."""

    access: Access
    needs_owner: bool = False  # valid only on a connection that the job's owner has opened on this host


def _random() -> str:
    return secrets.token_hex(16)


@dataclass(frozen=True, slots=True, repr=False)
class Tokens:
    """The tokens of one running dashboard."""

    api: str
    terminal: str = field(default_factory=_random)  # printed to a terminal
    logged: str = field(default_factory=_random)  # printed anywhere else
    guest: str = field(default_factory=_random)  # printed instead of those two if the dashboard is shared
    all_jobs: str = field(default_factory=_random)  # printed to a terminal by `orch dashboard`

    @property
    def sender(self) -> str:
        """The token that only permits sending telemetry, because scripts inherit it and may log their environment."""
        return _derived(self.api, "sender")

    @property
    def cookie_name(self) -> str:
        """A name that is unique to the job, because browsers send a host's cookies to all of its ports."""
        return f"{COOKIE}_{_derived(self.api, 'name')[:8]}"

    def of_token(self, given: str) -> Grant | None:
        """Return what the token `given` permits, or None if it is not valid."""
        return next((grant for token, grant in self._grants().items() if matches(given, token)), None)

    def of_cookie(self, cookie: str) -> Grant | None:
        """Return what a result of `cookie_for` permits, or None if it is not valid."""
        present, _, lasting = cookie.partition(".")
        for token, grant in self._grants().items():
            if matches(present, _derived(token, "cookie")):
                return grant
        return Grant(Access.JOB, needs_owner=True) if matches(lasting, self._lasting_cookie()) else None

    def cookie_for(self, token: str) -> str:
        """Return the cookie for a valid token. It hides the token, because other servers on this host receive it too.

        Its second part lets the owner's open tab continue with the job's next dashboard, as after a resume.
        """
        lasting = "" if token == self.guest else self._lasting_cookie()
        return f"{_derived(token, 'cookie')}.{lasting}"

    def _lasting_cookie(self) -> str:
        return _derived(self.api, "lasting cookie")

    def _grants(self) -> dict[str, Grant]:
        return {
            self.api: Grant(Access.JOB),
            self.terminal: Grant(Access.JOB),
            self.logged: Grant(Access.JOB, needs_owner=True),
            self.guest: Grant(Access.GUEST),
            self.all_jobs: Grant(Access.ALL_JOBS),
        }


def api_token(folder: Path) -> str:
    """Return the API token of the job in `folder`, and create it if there is none. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, UnicodeDecodeError):
        if stored := (folder / FILE).read_text("ascii").strip():
            return stored
    token = _random()
    write_atomically(folder / FILE, token.encode(), mode=0o600)
    return token


def matches(given: str, wanted: str) -> bool:
    """Compare two tokens in constant time."""
    return hmac.compare_digest(given.encode("utf-8", "surrogateescape"), wanted.encode())


def _derived(token: str, purpose: str) -> str:
    return hmac.new(token.encode(), f"orch dashboard {purpose}".encode(), hashlib.sha256).hexdigest()[:32]
