"""The adapters' access to the job's decisions. Outside the set-up, a worker keeps its own values."""

import linecache
import os
import re
import sys
import threading
import zlib
from argparse import Namespace
from collections import Counter
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, TypeVar

from orch_adapters.script_variables import is_own, is_own_module, scopes_of, script_frames
from orch_runtime.api.training import AdapterSession, adapter_session

T = TypeVar("T")

FORWARDERS = re.compile(r"os|logging|pathlib.*|orch_runtime.*pinned_reads")  # modules that pass a file call on
MOST_SETTINGS = 1000  # a larger dictionary holds data

_visits: Counter[str] = Counter()


def session_in_setup() -> AdapterSession | None:
    """Return the worker's session if its script's own thread is in the set-up, and otherwise None."""
    session = adapter_session()
    if not session.is_in_setup or session.folder is None or session.is_forked:
        return None
    return session if threading.current_thread() is threading.main_thread() else None


def name_here(label: str) -> str:
    """Return a name for the present call that is the same on all workers, also after edits of other lines."""
    lines = [linecache.getline(one.f_code.co_filename, one.f_lineno).strip() for one in script_frames(sys._getframe())]
    name = f"{label} {zlib.crc32(repr(lines).encode()):08x}"
    _visits[name] += 1
    return f"{name} {_visits[name]}"


def name_of_path(kind: str, path: Any) -> str:
    return f"{kind} {os.path.relpath(os.fsdecode(path) or '.')}"


def is_script_call(path: Any, *libraries: str) -> bool:
    """Return whether the script, or one of `libraries`, has called the patched function that asks, with a path."""
    frame = sys._getframe(1).f_back
    while frame is not None and FORWARDERS.fullmatch(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    module = "" if frame is None else frame.f_globals.get("__name__", "")
    return isinstance(path, str | os.PathLike) and (module in libraries or is_own_module(module))


def decide(name: str, value: T) -> T:
    """Return the first value that any worker has given for `name`, also before a resume."""
    session = session_in_setup()
    return value if session is None else session.decisions.decide(name, value)


def is_from_earlier_release() -> bool:
    """Return whether the job began under a release up to 0.1.1, whose scripts always saw a world of one."""
    return adapter_session().decisions.is_from_earlier_release


def settle(owner: object, *attributes: str) -> None:
    """Give the attributes of `owner` that name a folder or a run the values that the first main worker had.

    The script's variables and settings that hold the same text change with them.
    """
    own = {name: value for name in attributes if isinstance(value := vars(owner).get(name), str | PurePath)}
    if not own or (session := session_in_setup()) is None:
        return
    texts = {name: _portable(value) for name, value in own.items()}
    decided = session.decisions.follow_main(name_here(type(owner).__name__), texts)
    for name, value in own.items():
        if (text := decided.get(name, texts[name])) != texts[name]:
            text = text.replace("\0", os.getcwd())
            vars(owner)[name] = type(value)(text)
            _replace_variables(str(value), text)


def _portable(path: Any) -> str:
    """Return a path with a NUL in place of the working directory, which may differ between hosts."""
    text, here = str(path), os.getcwd()
    return f"\0{text[len(here) :]}" if f"{text}/".startswith(f"{here}/") else text


def _replace_variables(old: str, new: str) -> None:
    scopes = [*scopes_of(sys._getframe()).values()]
    values = [value for scope in scopes for name, value in [*scope.items()] if not name.startswith("__")]
    settings = (one for one in values if isinstance(one, Namespace | SimpleNamespace) or is_own(type(one)))
    tables = [one for one in values if type(one) is dict and len(one) <= MOST_SETTINGS]
    for scope in (*scopes, *tables, *(getattr(one, "__dict__", {}) for one in settings if not isinstance(one, type))):
        for name, value in [*scope.items()]:
            if isinstance(value, str | PurePath) and old and f"{value}/".startswith(f"{old}/") and name != "__file__":
                scope[name] = type(value)(new + str(value)[len(old) :])
