"""Agreement among workers on values that the script chooses before training, such as the name of an output folder.

Every worker runs the script, and might choose differently. So all workers adopt the value that was proposed first.
Values that are chosen after training has begun are not shared in this way.
"""

import re
import sys
import threading
import zlib
from collections import Counter

from orch_runtime.api.script_source import script_frames
from orch_runtime.api.training import AdapterSession, adapter_session

SETUP_END = "the end of the first set-up"  # the key of the decision that stores that moment's Unix time

_visits: Counter[str] = Counter()


def session_in_setup() -> AdapterSession | None:
    """Return the adapters' interface to this worker's runtime, but only while training has not yet begun.

    Return None afterwards. Also return None outside the main thread, in a forked process, or if the job has no folder.
    """
    session = adapter_session()
    if not session.is_in_setup or session.folder is None or session.is_forked:
        return None
    return session if threading.current_thread() is threading.main_thread() else None


def name_here(label: str) -> str:
    """Return a key that identifies the current call on all workers, and also after a resume.

    Workers use the key to agree on a value. It consists of `label` and the number of calls with that label so far.

    Release 0.1.2 of orch put a checksum between these two parts. A job that began under that release gets its old keys.
    """
    _visits[label] += 1
    inherited = [] if (session := session_in_setup()) is None else session.decisions.inherited_names()
    earlier = [name for name in inherited if re.fullmatch(rf"{re.escape(label)} [0-9a-f]{{8}} \d+", name)]
    return next(iter(earlier[_visits[label] - 1 :]), f"{label} {_visits[label]}")


def name_in_run(label: str) -> str:
    """Return a key that identifies the current call on all workers, built from `label` and the script's call stack.

    Workers use the key to agree on a value. It matches even if some workers have skipped calls elsewhere in the script.
    But it changes when the script is edited, so use `name_here` for a key that must survive a resume.
    """
    stack = [(caller.f_code.co_qualname, caller.f_lineno) for caller in script_frames(sys._getframe())]
    _visits[name := f"{label} {zlib.crc32(repr(stack).encode()):08x}"] += 1
    return f"{name} {_visits[name]}"


def decide[T](name: str, value: T) -> T:
    """Agree with all workers on one value for the key `name`, and return it. `value` is this worker's proposal.

    The first proposal wins, and remains valid when the job is resumed. Once training has begun, this function simply
    returns `value`.
    """
    session = session_in_setup()
    return value if session is None else session.decisions.decide(name, value)


def is_from_earlier_release() -> bool:
    """Return whether the job began under release 0.1.1 or earlier, where scripts always saw a world size of 1."""
    return adapter_session().decisions.is_from_earlier_release
