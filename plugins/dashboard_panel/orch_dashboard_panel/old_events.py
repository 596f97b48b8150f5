"""The reader for events that earlier releases stored, which had a view's members and reason only in their text."""

import re
from dataclasses import replace
from typing import Final

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel.store import Event, Value

_VIEW: Final = re.compile(r"view (\d+)(?:: ([^(]+)| has (\d+) members) \((.*)\)", re.DOTALL)


def upgrade_event(event: Event) -> Event:
    """Return `event` with the attributes that its text implies, if it is an old one."""
    is_old = event.name == EventKind.VIEW.log_name and "orch.workers" not in event.attributes
    if not is_old or (found := _VIEW.fullmatch(event.text)) is None:
        return event
    number, names, count, reason = found.groups()
    members: dict[str, Value] = {"orch.workers": names.replace(" ", "")} if names else {"orch.members": int(count)}
    return replace(event, attributes={"orch.view": int(number), "orch.reason": reason, **members, **event.attributes})
