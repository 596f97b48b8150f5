"""The observer that sends messages through Apprise. Its errors name a URL only by its position."""

import logging
import warnings
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from apprise import Apprise, NotifyFormat, NotifyType

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.observer import JobEnded, JobEvent, JobStalled, Observer

CAUSE_LIMIT = 500  # characters; services cut long messages, and the command comes last
VALUES_LIMIT = 5
TYPES = {JobStatus.FINISHED: NotifyType.SUCCESS, JobStatus.FAILED: NotifyType.FAILURE}


class Notifier(Observer):
    """An observer that sends each message to all `urls` at once. Raises ConfigurationError if one is invalid."""

    def __init__(self, urls: Sequence[str]) -> None:
        logging.getLogger("apprise").setLevel(logging.CRITICAL + 1)  # its records quote URLs
        self._services = [_service(number, url) for number, url in enumerate(urls, 1)]

    def observe(self, job: JobSpec, event: JobEvent) -> None:
        if (message := _message_for(job, event)) is None:
            return
        with ThreadPoolExecutor(len(self._services)) as pool:
            results = pool.map(partial(_send, message), self._services)
        if failed := [str(number) for number, is_sent in enumerate(results, 1) if not is_sent]:
            raise Unreachable(
                f"URL {', '.join(failed)} of --notify has not confirmed the message; to see why, run: "
                "apprise -vv -b test URL"
            )


@dataclass(frozen=True, slots=True)
class Message:
    title: str
    body: str
    type: NotifyType


def _message_for(job: JobSpec, event: JobEvent) -> Message | None:
    """Return the message for an event, or None if the event is not worth one."""
    match event:
        case JobStalled():
            what = "stalled"
            kind = NotifyType.WARNING
            lines = [f"{job.script}: no step has been seen for {_duration(event.idle_s)}, since step {event.step}"]
        case JobEnded(summary):
            what = summary.status.value
            kind = TYPES.get(summary.status, NotifyType.INFO)
            values = [f"{name} {value:.4g}" for name, value in summary.final.items() if value is not None]
            reached = f"{job.script}: step {summary.steps} after {_duration(summary.wall_s)}"
            lines = [", ".join([reached, *values[:VALUES_LIMIT]]), *(f"Warning: {one}" for one in summary.warnings)]
        case _:
            return None
    if event.cause:
        lines.append(f"Cause: {event.cause[:CAUSE_LIMIT]}")
    body = "\n".join([*lines, f"Next: {event.command}"])
    return Message(f"orch: job {job.name} {what}", body.encode(errors="replace").decode(), kind)


def _duration(seconds: float) -> timedelta:
    return timedelta(seconds=round(seconds))


def _service(number: int, url: str) -> Apprise:
    # An exception may quote the URL. Apprise imports its services here, and with them a deprecated module.
    with suppress(Exception), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        if (service := Apprise()).add(url.strip()):
            return service
    raise ConfigurationError(
        f"URL {number} of --notify is not one that Apprise accepts: `apprise --details` lists their forms, such as "
        "jsons://HOST/PATH for a webhook at https://HOST/PATH"
    )


def _send(message: Message, service: Apprise) -> bool:
    with suppress(Exception):  # its text may quote the URL
        # With this format, Apprise escapes the text for services that expect HTML.
        return bool(
            service.notify(
                body=message.body, title=message.title, notify_type=message.type, body_format=NotifyFormat.TEXT
            )
        )
    return False
