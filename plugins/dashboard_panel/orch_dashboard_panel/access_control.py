"""Access control for the dashboard's web server: one ASGI middleware for both HTTP and WebSockets.

* On loopback, any local user may read, query and send OTLP. Other requests with a method besides GET and HEAD need a
  token.
* On other addresses, and under any other host name, everything except ``/healthz`` needs a token. So a proxy needs no
  special permission, and a site that points its name at this host (DNS rebinding) gets nothing. The same holds on a
  worker's host, where the user has not chosen to run a dashboard, and on loopback if a public URL is configured.
* Cross-site WebSockets and writes are rejected by their Origin header. A proxy may pass on the original host name in
  X-Forwarded-Host. A site cannot forge that header, because browsers first send a CORS preflight request.

The token is either the job's token or :func:`page_token`. The job's token is never printed, because URLs leak into
browser histories and proxy logs, and that token would allow running code. Either is sent as ``Authorization:
Bearer``, or once as ``?token=`` in a URL, which is exchanged for a cookie. The cookie holds a different keyed hash,
because other servers on this host receive the cookie too.

Those tokens show one job, without its workers' output. That output and the other jobs need the *owner's token*, which
is random and is sent in the same ways. It is needed on loopback too, where a forwarder can make any visitor look local.
"""

import hashlib
import hmac
import ipaddress
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, urlencode, urlsplit

import orjson
from starlette.datastructures import Headers
from starlette.requests import cookie_parser
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from orch_dashboard_panel.receiver import kind_of, refusal

COOKIE = "orch_dashboard"
COOKIES_KEPT = 10  # of other jobs; a browser sends all of them, and servers refuse a long header
IS_OWNER = "orch.is_owner"  # a key in the ASGI scope
OPEN_PATHS = frozenset({"/healthz"})
PAGE_PATHS = frozenset({"/", "/ws", "/runs", "/runs/ws"})
SAFE_METHODS = frozenset({"GET", "HEAD"})
OTLP_PREFIX = "/v1/"
#: A POST to these paths only reads.
QUERIES = frozenset({"/api/v1/query", "/api/v1/query_range", "/api/v1/labels", "/api/v1/series"})
POLICY_VIOLATION = 1008
LOCAL_NAMES = frozenset({"localhost", "127.0.0.1", "::1"})
DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
TOKEN_PROMPT: Final = Path(__file__).parent / "pages" / "asking.html"


class Guard:
    """ASGI middleware that checks the Host, Origin and token of each request before passing it to the application."""

    def __init__(
        self,
        app: ASGIApp,
        *,
        token: str,
        host: str,
        names: frozenset[str] = frozenset(),
        url: str = "",
        is_private: bool = False,
        owner_token: str = "",
    ) -> None:
        """Wrap `app` with access control.

        Args:
            app: The application to protect.
            token: The job's token.
            host: The address that the server listens on.
            names: Additional host names to treat like localhost.
            url: The dashboard's public URL behind a proxy, or "" if none is configured.
            is_private: Whether to ask for a token on loopback, too.
            owner_token: The token that also shows the logs and all jobs, or "" if there is none.
        """
        self._app = app
        self._cookie = cookie_name(token)
        self._owner_tokens = [owner_token] if owner_token else []
        self._cookie_values = {  # by token
            **dict.fromkeys((token, page_token(token)), cookie_value(token)),
            **{one: cookie_value(one) for one in self._owner_tokens},
        }
        self._is_open = is_loopback(host) and not url and not is_private
        self._names = LOCAL_NAMES | names
        self._url = url

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        answer = self._refusal(scope)
        if answer is None:
            is_owner = scope["path"] in PAGE_PATHS and self._has_any(Headers(scope=scope), self._owner_tokens)
            await self._app({**scope, IS_OWNER: is_owner}, receive, send)
        elif scope["type"] == "websocket":
            await receive()
            await send({"type": "websocket.close", "code": POLICY_VIOLATION})  # before accept: HTTP 403
        else:
            await _as_otlp_error(scope, answer)(scope, receive, send)

    def _refusal(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        host = headers.get("host", "")
        is_local = self._is_open and _name(host) in self._names
        is_write = scope["type"] == "websocket" or scope["method"] not in SAFE_METHODS
        forwarded = map(str.strip, headers.get("x-forwarded-host", "").split(","))
        if is_write and not _same_origin(headers.get("origin"), (host, urlsplit(self._url).netloc, *forwarded)):
            return _error_response(403, "requests of other sites are refused")
        if given := self._exchange_url_token(scope, headers):
            return given
        if scope["path"] in OPEN_PATHS or self._is_authorized(scope, headers, is_write=is_write, is_local=is_local):
            return None
        if _is_browser_navigation(scope, headers):
            return HTMLResponse(TOKEN_PROMPT.read_text(), 401)
        if self._is_open and not is_local:
            return _error_response(
                421, f"this server is not {host!r}: use http://localhost:PORT, or show the page's token"
            )
        return _error_response(401, "show the page's token (in dashboard.json) as Authorization: Bearer TOKEN")

    def _is_authorized(self, scope: Scope, headers: Headers, *, is_write: bool, is_local: bool) -> bool:
        reads = not is_write or scope["type"] == "websocket" or scope["path"].startswith(OTLP_PREFIX)
        reads = reads or scope["path"] in QUERIES
        if is_local and reads and not _has_url_token(scope):
            return True
        return self._has_any(headers, self._cookie_values)

    def _has_any(self, headers: Headers, tokens: Collection[str]) -> bool:
        bearer = headers.get("authorization", "").removeprefix("Bearer ")
        cookie = _cookies(headers).get(self._cookie, "")
        return _matches_any(bearer, tokens) or _matches_any(cookie, [self._cookie_values[token] for token in tokens])

    def _exchange_url_token(self, scope: Scope, headers: Headers) -> Response | None:
        """Log a browser in: return a redirect that sets the login cookie and removes `?token=...` from the URL.

        Return None if the URL has no valid token.
        """
        query = _query(scope)
        if not _has_url_token(scope) or not _matches_any(query["token"][0], self._cookie_values):
            return None
        rest = urlencode({key: values for key, values in query.items() if key != "token"}, doseq=True)
        path = "/" + scope["path"].lstrip("/")  # prevents an open redirect such as "//evil.example"
        answer = RedirectResponse(path + (f"?{rest}" if rest else ""), status_code=303)
        cookie_path = None if path == "/" else "/"  # None: default to the page's path, under any proxy prefix
        others = [name for name in _cookies(headers) if name.startswith(f"{COOKIE}_") and name != self._cookie]
        for name in others[:-COOKIES_KEPT]:  # browsers send the oldest first
            if re.fullmatch(rf"{COOKIE}_[0-9a-f]+", name):
                answer.set_cookie(name, max_age=0, path=cookie_path)
        answer.set_cookie(
            self._cookie,
            self._cookie_values[query["token"][0]],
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


def page_token(token: str) -> str:
    """Derive a dashboard-only access token from the job's secret `token`, which cannot be recovered from the result."""
    return _derived(token, "page")[:32]


def cookie_value(token: str) -> str:
    return _derived(token, "cookie")


def cookie_name(token: str) -> str:
    """Return a cookie name that is unique to the job, because browsers send a host's cookies to all of its ports."""
    return f"{COOKIE}_{_derived(token, 'name')[:8]}"


def _derived(token: str, what: str) -> str:
    return hmac.new(token.encode(), f"orch dashboard {what}".encode(), hashlib.sha256).hexdigest()


def _error_response(code: int, sentence: str) -> Response:
    headers = {"WWW-Authenticate": "Bearer"} if code == 401 else None
    return JSONResponse({"detail": sentence}, code, headers)


def _as_otlp_error(scope: Scope, answer: Response) -> Response:
    """Convert an error response on an OTLP path to the format that OTLP clients expect; leave others unchanged."""
    if not scope["path"].startswith(OTLP_PREFIX) or answer.status_code < 400:
        return answer
    return refusal(answer.status_code, orjson.loads(answer.body)["detail"], kind_of(Headers(scope=scope)))


def _same_origin(origin: str | None, hosts: Collection[str]) -> bool:
    """Return whether the Origin header `origin` names one of `hosts` or is absent, as with clients such as curl."""
    if origin is None:
        return True
    sent = urlsplit(origin)
    return bool(sent.netloc) and sent.netloc in {
        host.removesuffix(DEFAULT_PORTS.get(sent.scheme, "")) for host in hosts
    }


def _is_browser_navigation(scope: Scope, headers: Headers) -> bool:
    """Return True if the request is a browser navigation: a GET that accepts HTML."""
    return scope["type"] == "http" and scope["method"] == "GET" and "text/html" in headers.get("accept", "")


def _name(host: str) -> str:
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""


def _has_url_token(scope: Scope) -> bool:
    return scope["type"] == "http" and scope["method"] == "GET" and "token" in _query(scope)


def _query(scope: Scope) -> dict[str, list[str]]:
    return parse_qs(scope.get("query_string", b"").decode("latin-1"), keep_blank_values=True)


def _cookies(headers: Headers) -> dict[str, str]:
    """Return the request's cookies by name.

    Browsers also send the cookies of other servers on this host. Starlette's parser is used because `http.cookies`
    would drop all cookies if one of them is malformed.
    """
    return cookie_parser("; ".join(headers.getlist("cookie")))


def _matches_any(given: str, wanted: Collection[str]) -> bool:
    sent = given.encode("utf-8", "surrogateescape")
    return any(hmac.compare_digest(sent, one.encode()) for one in wanted)
