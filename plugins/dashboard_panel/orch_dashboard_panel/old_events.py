"""Conversion of events from earlier orch releases, which stored the details of a membership change only as text."""

import re
from dataclasses import replace
from typing import Final

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel.store import Event, Value

_VIEW: Final = re.compile(r"view (\d+)(?:: ([^(]+)| has (\d+) members) \((.*)\)", re.DOTALL)


def upgrade_event(event: Event) -> Event:
    """Return `event` in the current format. The attributes of an old-format event are parsed from its text."""
    is_old = event.name == EventKind.VIEW.log_name and "orch.workers" not in event.attributes
    if not is_old or (found := _VIEW.fullmatch(event.text)) is None:
        return event
    number, names, count, reason = found.groups()
    members: dict[str, Value] = {"orch.workers": names.replace(" ", "")} if names else {"orch.members": int(count)}
    return replace(event, attributes={"orch.view": int(number), "orch.reason": reason, **members, **event.attributes})
