"""The values that every worker's set-up takes from the first one. Outside the set-up, a worker keeps its own values."""

import re
import sys
import threading
import zlib
from collections import Counter
from typing import TypeVar

from orch_adapters.script_variables import script_frames
from orch_runtime.api.training import AdapterSession, adapter_session

T = TypeVar("T")

SETUP_END = "the end of the first set-up"  # the decision with its Unix time

_visits: Counter[str] = Counter()


def session_in_setup() -> AdapterSession | None:
    """Return the worker's session if its script's own thread is in the set-up, and otherwise None."""
    session = adapter_session()
    if not session.is_in_setup or session.folder is None or session.is_forked:
        return None
    return session if threading.current_thread() is threading.main_thread() else None


def name_here(label: str) -> str:
    """Return a lasting name for the present call: its label, and its number among the calls with that label.

    A job of release 0.1.2 keeps its names, which have a checksum in the middle.
    """
    _visits[label] += 1
    inherited = [] if (session := session_in_setup()) is None else session.decisions.inherited_names()
    earlier = [name for name in inherited if re.fullmatch(rf"{re.escape(label)} [0-9a-f]{{8}} \d+", name)]
    return next(iter(earlier[_visits[label] - 1 :]), f"{label} {_visits[label]}")


def name_in_run(label: str) -> str:
    """Return a name for the present call that also fits workers which skip other calls, while the code is the same."""
    stack = [(one.f_code.co_qualname, one.f_lineno) for one in script_frames(sys._getframe())]
    _visits[name := f"{label} {zlib.crc32(repr(stack).encode()):08x}"] += 1
    return f"{name} {_visits[name]}"


def decide(name: str, value: T) -> T:
    """Return the first value that any worker has given for `name`, also before a resume."""
    session = session_in_setup()
    return value if session is None else session.decisions.decide(name, value)


def is_from_earlier_release() -> bool:
    """Return whether the job began under a release up to 0.1.1, whose scripts always saw a world of one."""
    return adapter_session().decisions.is_from_earlier_release
