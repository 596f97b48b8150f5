"""One answer for all workers when the set-up formats the present time, as scripts do to name a folder or a run.

`datetime.strftime` and format strings call `time.strftime`, so that is the only function to patch.
"""

import re
import sys
import time
from collections.abc import Callable
from typing import Any

from orch_adapters.job_setup.decisions import decide, name_here, session_in_setup
from orch_adapters.job_setup.patching import replace_function
from orch_adapters.script_variables import is_own_module

MOST = 32  # later calls get their own time: each decision is part of every commit of the leader
RECENT_S = 120  # a time that is older comes from the script's data
LIBRARIES = ("hydra.core.utils",)

decided: list[str] = []


def install() -> None:
    replace_function("strftime", _strftime, time)


def _strftime(plain: Callable[..., str], pattern: str, *when: Any) -> str:
    text, caller = plain(pattern, *when), sys._getframe().f_back
    module = "" if caller is None else caller.f_globals.get("__name__", "")
    if len(decided) >= MOST or not (module in LIBRARIES or is_own_module(module)) or session_in_setup() is None:
        return text
    if when and not _is_now(when[0]):
        return text
    original = re.sub("[0-9]{6}", "%f", pattern)  # `datetime` has filled in the microseconds
    decided.append(decide(name_here(f"time {original}"), text))
    return decided[-1]


def _is_now(when: time.struct_time) -> bool:
    now = time.time()
    return any(read(now - RECENT_S)[:6] <= tuple(when)[:6] <= read(now)[:6] for read in (time.localtime, time.gmtime))
