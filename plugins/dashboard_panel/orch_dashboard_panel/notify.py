"""Alert notifications: grouping, timing and delivery.

Alerts with the same name form one notification, so two hundred dead workers cause one message. :class:`Grouping`
decides what is due, without I/O. :class:`Sender` posts Alertmanager's JSON to a webhook, or passes it to a command on
stdin. Queues and send times are bounded, so a webhook that hangs affects only its own notifications.
A failed delivery is retried, so a receiver may get a notification twice.
"""

import asyncio
import base64
import copy
import json
import logging
import math
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from http import HTTPStatus
from http.client import HTTPException, InvalidURL
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes, urlsplit

from tenacity import AsyncRetrying, retry_if_exception, stop_after_attempt, wait_exponential

from orch_dashboard_panel.access_control import is_loopback
from orch_dashboard_panel.alerts import Alert, Alerts, State
from orch_dashboard_panel.rules import Receiver
from orch_dashboard_panel.tasks import cancel_all, end_process

SEND_TIMEOUT_S = 10.0
QUEUE_LIMIT = 100  # notifications that wait for one receiver, per alert name
ATTEMPTS = 15  # per notification; the pauses between them add up to five minutes
LONGEST_PAUSE_S = 30.0
RESPONSE_LIMIT = 4096  # bytes of a webhook's answer
DELIVERY_ERRORS: Final = (OSError, RuntimeError, ValueError, HTTPException)

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Notification:
    receiver: Receiver
    alertname: str
    firing: tuple[Alert, ...]
    resolved: tuple[Alert, ...]

    def to_json(self, page: str = "") -> dict[str, Any]:
        """Return the notification in Alertmanager's webhook format, version 4. `page` is the dashboard's URL."""
        alerts = [_alert_json(alert, page) for alert in (*self.firing, *self.resolved)]
        return {
            "version": "4",
            "receiver": self.receiver.name,
            "status": "firing" if self.firing else "resolved",
            "groupKey": f'{{alertname="{self.alertname}"}}',
            "groupLabels": {"alertname": self.alertname},
            "commonLabels": _common([alert["labels"] for alert in alerts]),
            "commonAnnotations": _common([alert["annotations"] for alert in alerts]),
            "externalURL": page.rstrip("/"),
            "truncatedAlerts": 0,
            "alerts": alerts,
        }


@dataclass(slots=True)
class _GroupState:
    """The record of the last notification for one receiver and alert name: its firing alerts and its send time."""

    firing: dict[int, Alert] = field(default_factory=dict)  # keyed by `id(alert)`
    seen_s: float = math.inf
    sent_s: float = -math.inf


class Grouping:
    """A scheduler that groups firing alerts by name into notifications. Call `due` about once per second."""

    def __init__(self) -> None:
        self._groups: dict[tuple[Receiver, str], _GroupState] = {}

    def resume(self, alerts: Alerts, saved_s: float) -> None:
        """Mark restored alerts as already sent, so that a restart of the dashboard does not repeat notifications.

        `saved_s` is the Unix time at which the alerts were saved. Deliveries are not recorded, so an alert is assumed
        to have been sent if by then it had fired for at least the receiver's batching delays (`group_wait_s` and
        `group_interval_s`).
        """
        notifiable = _notifiable(alerts, saved_s)
        for receiver in alerts.rules.receivers:
            latest_s = saved_s - max(receiver.group_wait_s, receiver.group_interval_s)
            for name, firing in notifiable.items():
                sent = {id(a): a for a in _matching_alerts(receiver, firing) if (a.fired_s or a.since_s) <= latest_s}
                if sent:
                    self._groups[receiver, name] = _GroupState(sent, seen_s=saved_s, sent_s=saved_s)

    def due(self, alerts: Alerts, now_s: float, *, at_once: bool = False) -> list[Notification]:
        """Return the notifications to send now. `at_once` skips the delay that batches alerts with the same name."""
        notifiable = _notifiable(alerts, now_s)
        found = []
        for receiver in alerts.rules.receivers:
            names = {*notifiable, *(name for known, name in self._groups if known == receiver)}
            for name in sorted(names):
                matching = _matching_alerts(receiver, notifiable.get(name, ()))
                notification = self._group_notification(receiver, name, matching, now_s, at_once=at_once)
                if notification is not None:
                    found.append(notification)
        return found

    def _group_notification(
        self, receiver: Receiver, name: str, firing: list[Alert], now_s: float, *, at_once: bool
    ) -> Notification | None:
        sent = self._groups.setdefault((receiver, name), _GroupState())
        if firing:
            sent.seen_s = min(sent.seen_s, now_s)
        now_firing = {id(alert): alert for alert in firing}
        resolved = [a for key, a in sent.firing.items() if key not in now_firing and a.state is State.RESOLVED]
        first = sent.sent_s == -math.inf
        wait_s = sent.seen_s + receiver.group_wait_s if first else sent.sent_s + receiver.group_interval_s
        has_changed = now_firing.keys() - sent.firing.keys() or (resolved and receiver.send_resolved)
        is_repeat_due = firing and now_s >= sent.sent_s + receiver.repeat_interval_s
        if not (has_changed or is_repeat_due) or (now_s < wait_s and not at_once):
            if not firing and not sent.firing:
                del self._groups[receiver, name]
            return None
        sent.firing = now_firing
        sent.sent_s = now_s
        if not firing:
            del self._groups[receiver, name]
        return Notification(receiver, name, tuple(firing), tuple(resolved) if receiver.send_resolved else ())


def _notifiable(alerts: Alerts, now_s: float) -> dict[str, list[Alert]]:
    """Return the firing alerts that are not acknowledged, silenced or inhibited, grouped by name."""
    found: dict[str, list[Alert]] = {}
    for alert in alerts.active:
        if alert.state is State.FIRING and not alert.acknowledged_by and not alerts.muted_by(alert, now_s):
            found.setdefault(alert.name, []).append(alert)
    return found


def _matching_alerts(receiver: Receiver, alerts: Iterable[Alert]) -> list[Alert]:
    return [alert for alert in alerts if all(matcher.matches(alert.labels) for matcher in receiver.matchers)]


class Sender:
    """A background sender of notifications, which retries failed deliveries. `sleep` waits between two attempts.

    Each receiver has a queue and a task per alert name. So "resolved" never overtakes "firing", and a notification that
    is refused again and again does not delay other alerts.
    """

    def __init__(self, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        self._sleep = sleep
        self._queues: dict[tuple[Receiver, str], asyncio.Queue[Notification]] = {}
        self._locks: dict[Receiver, asyncio.Lock] = {}  # a webhook that hangs must occupy only one thread
        self._tasks: list[asyncio.Task[None]] = []
        self.page = ""  # the dashboard's URL, set once it is served
        self.failures: dict[str, str] = {}  # receiver name -> error of its latest attempt

    def send(self, notification: Notification) -> None:
        receiver = notification.receiver
        key = (receiver, notification.alertname)
        if key not in self._queues:
            self._queues[key] = asyncio.Queue(QUEUE_LIMIT)
            self._locks.setdefault(receiver, asyncio.Lock())
            self._tasks.append(asyncio.create_task(self._serve(self._queues[key]), name=f"notify-{receiver.name}"))
        queue = self._queues[key]
        if queue.full():  # the newest notification has the current state
            _log_loss(queue.get_nowait())
            queue.task_done()
        # Alerts are mutable, and a firing alert may resolve while its notification waits.
        queue.put_nowait(replace(notification, firing=tuple(map(copy.copy, notification.firing))))

    async def drained(self) -> None:
        """Wait until every queued notification has been delivered or given up."""
        for queue in list(self._queues.values()):
            await queue.join()

    async def close(self) -> None:
        await cancel_all(self._tasks)

    async def _serve(self, queue: asyncio.Queue[Notification]) -> None:
        retrying = AsyncRetrying(
            sleep=self._sleep,
            retry=retry_if_exception(_is_temporary),
            wait=wait_exponential(max=LONGEST_PAUSE_S),
            stop=stop_after_attempt(ATTEMPTS),
            reraise=True,
        )
        while True:
            notification = await queue.get()
            try:
                body = json.dumps(notification.to_json(self.page)).encode()
                await retrying(self._attempt, notification.receiver, body)
            except DELIVERY_ERRORS:
                _log_loss(notification)
            finally:
                queue.task_done()

    async def _attempt(self, receiver: Receiver, body: bytes) -> None:
        try:
            async with self._locks[receiver]:
                await (_post(receiver.webhook, body) if receiver.webhook else _execute(receiver.command, body))
        except DELIVERY_ERRORS as error:
            self.failures[receiver.name] = str(error) or type(error).__name__
            logger.warning("event=notify-failed receiver=%s error=%r", receiver.name, error)
            raise
        self.failures.pop(receiver.name, None)


def _is_temporary(error: BaseException) -> bool:
    """Return whether a delivery that has failed with `error` may succeed if it is repeated."""
    if isinstance(error, urllib.error.HTTPError):
        is_busy = error.code in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        return is_busy or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR
    is_misconfigured = isinstance(error, FileNotFoundError | PermissionError | ValueError)
    return isinstance(error, DELIVERY_ERRORS) and not is_misconfigured


def _log_loss(notification: Notification) -> None:
    logger.error("event=notification-lost receiver=%s alert=%r", notification.receiver.name, notification.alertname)


async def _post(address: str, body: bytes) -> None:
    def post() -> None:
        url = urlsplit(address)
        login, _, host = url.netloc.rpartition("@")
        request = urllib.request.Request(url._replace(netloc=host).geturl(), body, {"Content-Type": "application/json"})
        if login:  # urllib would take it for a part of the host's name
            encoded = base64.b64encode(unquote_to_bytes(login if ":" in login else f"{login}:")).decode()
            request.add_unredirected_header("Authorization", f"Basic {encoded}")
        proxies: dict[str, str] | None = {} if is_loopback(url.hostname or "") else None  # {}: use none
        opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies))
        try:
            with opener.open(request, timeout=SEND_TIMEOUT_S) as response:  # the rule parser accepts only http(s) URLs
                response.read(RESPONSE_LIMIT)
        except urllib.error.HTTPError as error:
            error.close()  # the error holds the connection open
            raise
        except InvalidURL, ValueError:  # their messages quote parts of the URL, which may be secret
            raise ValueError("the webhook's URL is malformed: percent-encode its special characters") from None

    await asyncio.to_thread(post)


async def _execute(argv: Sequence[str], body: bytes) -> None:
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(SEND_TIMEOUT_S):
            await process.communicate(body)
    finally:
        await end_process(process)
    if process.returncode:
        raise RuntimeError(f"{argv[0]} ended with exit code {process.returncode}")


def _common(tables: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Return the key-value pairs that all of `tables` share."""
    return {key: value for key, value in tables[0].items() if all(table.get(key) == value for table in tables)}


def fingerprint(labels: Mapping[str, str]) -> str:
    """Return Prometheus' fingerprint of an alert's labels (64-bit FNV-1a), so that other tools recognize the alert."""
    found = 0xCBF29CE484222325
    for word in (word for pair in sorted(labels.items()) for word in pair):
        for byte in (*word.encode(), 0xFF):
            found = (found ^ byte) * 0x100000001B3 % 2**64
    return f"{found:016x}"


def _alert_json(alert: Alert, page: str) -> dict[str, Any]:
    return {
        "status": alert.state.value,
        "labels": alert.labels,
        "annotations": alert.annotations,
        "value": alert.value if math.isfinite(alert.value) else str(alert.value),
        "startsAt": _iso(alert.fired_s or alert.since_s),
        "endsAt": _iso(alert.resolved_s) if alert.resolved_s is not None else "0001-01-01T00:00:00Z",
        "generatorURL": f"{page}#explore/{quote(alert.query, safe='')}",
        "fingerprint": fingerprint(alert.labels),
    }


def _iso(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).isoformat().replace("+00:00", "Z")
