"""A patch that gives all workers the same timestamp before training, because scripts often name folders by time.

Only `time.strftime` is patched, because `datetime.strftime` and format strings call it. A resumed job sees the time of
the resume, not the time of its first start. A script that uses orch's API directly is not affected.
"""

import functools
import re
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from orch_adapters.job_setup.decisions import SETUP_END, name_here, name_in_run, session_in_setup
from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import is_own_module

PATCH = Patch(
    "time.strftime",
    reason="Gives the set-ups of all workers of a framework's script the same time, and so the same folder names.",
    off="--no-integrations",
)
MOST = 32  # later calls get their own time: each decision is part of every commit of the leader
RECENT_S = 120  # a time that is older comes from the script's data
LIBRARIES = ("hydra.core.utils",)

#: Pairs of a timestamp that this set-up has received and the result of the same call in the job's first run.
formatted: list[tuple[str, str]] = []
_of_libraries: deque[str] = deque(maxlen=MOST)  # the newest times that other code has formatted; they are not shared
_programs: set[str] = set()


def share_time(package: str) -> None:
    """Make the timestamps that are formatted before training the same on all workers.

    This applies to the script's own code, and to the installed package whose name is `package`.
    """
    _programs.add(package)
    install()


@functools.cache
def install() -> None:
    PATCH.replace_function("strftime", _strftime, time)


def _strftime(plain: Callable[..., str], pattern: str, *when: Any) -> str:
    text = plain(pattern, *when)
    caller = sys._getframe().f_back
    module = "" if caller is None else caller.f_globals.get("__name__", "")
    is_scripts = module in LIBRARIES or module.partition(".")[0] in _programs or is_own_module(module)
    if not is_scripts and "%M" in pattern and "%d" in pattern and (not when or _is_now(when[0])):
        _of_libraries.append(text)
    if len(formatted) >= MOST or not is_scripts:
        return text
    if (session := session_in_setup()) is None or session.uses_own_api or (when and not _is_now(when[0])):
        return text
    if session.step and not session.decisions.get(SETUP_END):  # the job trains without an adapter
        return text
    label = f"time {re.sub('[0-9]{6}', '%f', pattern)}"  # `datetime` has filled in the microseconds
    if not session.outputs.attempts.has_real_clock:
        text = session.decisions.decide_for_run(name_in_run(label), text)
    formatted.append((text, session.decisions.decide(name_here(label), text) if session.is_main else text))
    return text


def has_time_of_library(text: str) -> bool:
    """Return whether `text`, such as a folder name, contains a timestamp that library code has recently formatted.

    The result is False if `text` also contains a timestamp that the script's own code has formatted.
    """
    return any(now in text for now in [*_of_libraries]) and not any(now in text for now, _ in formatted)


def as_in_first_run(text: str) -> str:
    """Replace the timestamps in `text` with those that the script got when the job first started.

    This gives a resumed job its original folder names. Only timestamps formatted before training are replaced.
    """
    first = {now: then for now, then in reversed(formatted) if now}
    times = "|".join(map(re.escape, sorted(first, key=len, reverse=True)))
    return re.sub(times, lambda match: first[match[0]], text) if first else text


def _is_now(when: time.struct_time) -> bool:
    now = time.time()
    return any(read(now - RECENT_S)[:6] <= tuple(when)[:6] <= read(now)[:6] for read in (time.localtime, time.gmtime))
