"""Access control for the dashboard's web server: one ASGI middleware in front of every route, for HTTP and WebSockets.

* Everything except ``/healthz`` needs one of the :mod:`~orch_dashboard_panel.tokens`, on loopback too. So a proxy needs
  no special permission, and a site that points its name at this host (DNS rebinding) gets nothing.
* A token is sent as ``Authorization: Bearer``, or as ``?token=`` in the URL. A browser exchanges that for a cookie.
* Cross-site WebSockets and writes are rejected by their Origin header. A proxy may pass on the original host name in
  X-Forwarded-Host. A site cannot forge that header, because browsers first send a CORS preflight request.
"""

import asyncio
import contextlib
import html
import ipaddress
import os
import re
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, urlencode, urlsplit

from starlette.datastructures import Headers
from starlette.requests import cookie_parser
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from orch_dashboard_panel.receiver import HOW_TO_SEND, SIGNALS, kind_of, may_send, refusal
from orch_dashboard_panel.tokens import COOKIE, FILE, Grant, Tokens

COOKIES_KEPT = 10  # of other jobs; a browser sends all of them, and servers refuse a long header
ACCESS = "orch.access"  # the key in the ASGI scope that has the visitor's `Access`
OPEN_PATHS = frozenset({"/healthz"})
PAGE_PATHS = frozenset({"/", "/runs"})
OTLP_PATHS = frozenset(f"/v1/{signal.name}" for signal in SIGNALS)
SAFE_METHODS = frozenset({"GET", "HEAD"})
POLICY_VIOLATION = 1008
DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
TOKEN_PROMPT: Final = Path(__file__).parent / "pages" / "asking.html"
HOW_TO_ASK: Final = f"This dashboard needs the token in .orch/JOB/{FILE}, as the header Authorization: Bearer TOKEN."
NOT_VALID: Final = "That token is not valid here. A printed token expires when its dashboard ends."
NOT_THE_OWNER: Final = "That token works only for the job's owner, on the dashboard's host or through an SSH tunnel."

SOCKET_TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")  # an IPv6 socket can also connect to an IPv4 address
ESTABLISHED: Final = "01"
ROOT: Final = 0

Endpoint = tuple[str, int]


class Guard:
    """ASGI middleware that passes a request to `app` only if it has one of `tokens`, and is not from another site.

    `url` is the dashboard's public URL behind a proxy, or "" if none is configured.
    """

    def __init__(self, app: ASGIApp, tokens: Tokens, url: str = "") -> None:
        self._app = app
        self._tokens = tokens
        self._url = url

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        answer = None if scope["type"] == "lifespan" else await self._own_answer(scope)
        if answer is None:
            await self._app(scope, receive, send)
        elif scope["type"] == "websocket":
            await receive()
            await send({"type": "websocket.close", "code": POLICY_VIOLATION})  # before accept: HTTP 403
        else:
            await answer(scope, receive, send)

    async def _own_answer(self, scope: Scope) -> Response | None:
        """Return a refusal or a login's redirect, or None to let the request pass with its `ACCESS` in `scope`."""
        headers = Headers(scope=scope)
        if self._is_cross_site(scope, headers):
            return _error_response(scope, 403, "requests of other sites are refused")
        if scope["path"] in OPEN_PATHS or (scope["path"] in OTLP_PATHS and may_send(headers, self._tokens)):
            return None
        in_url = _query(scope).get("token", [""])[0].strip()
        token = in_url or _bearer(headers)
        of_token = self._tokens.of_token(token)
        of_cookie = self._tokens.of_cookie(_cookies(headers).get(self._tokens.cookie_name, ""))
        for grant in (of_token, of_cookie):
            if grant is None or not await _applies(grant, scope):
                continue
            if grant is of_token and in_url and _wants_page(scope):
                return self._log_in(scope, headers, token)
            scope[ACCESS] = grant.access
            return None
        return _ask_for_token(scope, NOT_THE_OWNER if of_token else NOT_VALID if token else "")

    def _is_cross_site(self, scope: Scope, headers: Headers) -> bool:
        is_write = scope["type"] == "websocket" or scope["method"] not in SAFE_METHODS
        forwarded = map(str.strip, headers.get("x-forwarded-host", "").split(","))
        hosts = headers.get("host", ""), urlsplit(self._url).netloc, *forwarded
        return is_write and not _same_origin(headers.get("origin"), hosts)

    def _log_in(self, scope: Scope, headers: Headers, token: str) -> Response:
        """Return a redirect that sets the cookie for `token`, and removes `?token=...` from the URL."""
        rest = urlencode({key: values for key, values in _query(scope).items() if key != "token"}, doseq=True)
        path = "/" + scope["path"].lstrip("/")  # prevents an open redirect such as "//evil.example"
        answer = RedirectResponse(path + (f"?{rest}" if rest else ""), status_code=303)
        cookie_path = None if path == "/" else "/"  # None: default to the page's path, under any proxy prefix
        own = self._tokens.cookie_name
        others = [name for name in _cookies(headers) if re.fullmatch(rf"{COOKIE}_[0-9a-f]+", name) and name != own]
        for name in others[:-COOKIES_KEPT]:  # browsers send the oldest first
            answer.set_cookie(name, max_age=0, path=cookie_path)
        answer.set_cookie(
            own,
            self._tokens.cookie_for(token),
            path=cookie_path,
            secure=headers.get("x-forwarded-proto") == "https",
            httponly=True,
            samesite="lax",  # sent when following a link, but not with cross-site writes
        )
        return answer


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


async def _applies(grant: Grant, scope: Scope) -> bool:
    if not grant.needs_owner:
        return True
    return await asyncio.to_thread(is_owner, tuple(scope["client"]), tuple(scope["server"]))


def is_owner(client: Endpoint, server: Endpoint) -> bool:
    """Return whether this process's user or root holds the client's end of the connection from `client` to `server`.

    Root can read the job's files anyway, and runs port forwarders such as that of Kubernetes. The result is False for
    a client on another host. It is also False for a closed socket, which the kernel attributes to root.
    """
    port = f":{client[1]:04X} "
    for line in _sockets():
        if port not in line:
            continue
        _, local, remote, state, _, _, _, user, *_ = line.split()
        if state == ESTABLISHED and (_endpoint(local), _endpoint(remote)) == (client, server):
            return int(user) in (os.geteuid(), ROOT)
    return False


def _sockets() -> Iterator[str]:
    """Yield the lines of the kernel's tables of TCP sockets."""
    for table in SOCKET_TABLES:
        with contextlib.suppress(OSError), open(table) as lines:
            yield from lines


def _endpoint(text: str) -> Endpoint:
    """Parse ``ADDRESS:PORT`` in hexadecimal digits. The address consists of 32-bit words in the host's byte order."""
    digits, _, port = text.partition(":")
    words = struct.iter_unpack(">I", bytes.fromhex(digits))
    address = ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words))
    return str(getattr(address, "ipv4_mapped", None) or address), int(port, 16)


def _ask_for_token(scope: Scope, reason: str) -> Response:
    """Return a 401 response that explains how to get a token. `reason` says why the one that was sent is refused."""
    if _is_browser_navigation(scope):
        shown = f'<p role="alert"><b>{html.escape(reason)}</b></p>' if reason else ""
        answer: Response = HTMLResponse(TOKEN_PROMPT.read_text("utf-8").replace("<!-- reason -->", shown), 401)
    else:
        remedy = HOW_TO_SEND if scope["path"] in OTLP_PATHS else HOW_TO_ASK
        answer = _error_response(scope, 401, f"{reason} {remedy}".lstrip())
    answer.headers["WWW-Authenticate"] = "Bearer"
    return answer


def _error_response(scope: Scope, code: int, sentence: str) -> Response:
    if scope["path"] in OTLP_PATHS:
        return refusal(code, sentence, kind_of(Headers(scope=scope)))
    return JSONResponse({"detail": sentence}, code)


def _same_origin(origin: str | None, hosts: Collection[str]) -> bool:
    """Return whether the Origin header `origin` names one of `hosts` or is absent, as with clients such as curl."""
    if origin is None:
        return True
    sent = urlsplit(origin)
    return bool(sent.netloc) and sent.netloc in {
        host.removesuffix(DEFAULT_PORTS.get(sent.scheme, "")) for host in hosts
    }


def _is_browser_navigation(scope: Scope) -> bool:
    """Return True if the request is a browser navigation: a GET that accepts HTML."""
    return scope.get("method") == "GET" and "text/html" in Headers(scope=scope).get("accept", "")


def _wants_page(scope: Scope) -> bool:
    """Return whether the client is a browser, or acts as one. Other programs may neither redirect nor keep cookies."""
    return _is_browser_navigation(scope) or (scope.get("method") == "GET" and scope["path"] in PAGE_PATHS)


def _bearer(headers: Headers) -> str:
    scheme, _, token = headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def _query(scope: Scope) -> dict[str, list[str]]:
    return parse_qs(scope.get("query_string", b"").decode("latin-1"), keep_blank_values=True)


def _cookies(headers: Headers) -> dict[str, str]:
    """Return the request's cookies by name.

    Browsers also send the cookies of other servers on this host. Starlette's parser is used because `http.cookies`
    would drop all cookies if one of them is malformed.
    """
    return cookie_parser("; ".join(headers.getlist("cookie")))
