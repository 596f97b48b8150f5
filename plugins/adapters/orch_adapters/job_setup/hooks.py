"""Protection of the files that a framework's hooks write before training from being written a second time.

These hooks write only on the main worker, which acts as rank 0. When that worker is replaced, its replacement calls
them again. A hook that has already completed is then told that it is not on rank 0.

There are two exceptions, in which the hook runs as rank 0 again. Its files may have been deleted. Or it may create
something in memory that the replacement needs too, such as an open log writer.
"""

import inspect
import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import islice
from typing import Any

from torch.utils.hooks import RemovableHandle

from orch_adapters.job_setup import trackers
from orch_adapters.job_setup.decisions import name_here, session_in_setup
from orch_adapters.main_worker.journal import journal_of
from orch_runtime.api.script_source import is_own
from orch_runtime.api.training import FileEvent, Operation, listening, open_for_writing

MOST_ITEMS = 1000
MOST_FILES = 8  # of one hook, in the journal
IGNORED = ("__builtins__", "already_saved", "__warningregistry__")

AsOther = Callable[[], AbstractContextManager[object]]


def run_hook[T](as_other: AsOther, hook: Callable[..., T], *args: Any, **options: Any) -> T:
    """Call a framework hook that runs before training, without letting it write its files a second time.

    `hook` is a bound method. If a previous worker has completed it as rank 0 and its files still exist, it runs inside
    ``with as_other():``. That context manager must make the framework report a rank other than 0.
    """
    if (session := session_in_setup()) is None or not session.is_main:
        return hook(*args, **options)
    journal = journal_of(session)
    name = name_here(hook.__qualname__)
    owners = [getattr(hook, "__self__", None), *args, *options.values()]
    if name in journal.hook_files and all(map(os.path.lexists, journal.hook_files[name])):
        with as_other():
            return hook(*args, **options)
    before = _state(hook, owners)
    thread = threading.get_ident()
    written = set[str]()

    def note(event: FileEvent) -> None:
        if event.operation is not Operation.READ and threading.get_ident() == thread:
            written.add(event.path)

    with listening(note):
        result = hook(*args, **options)
    if before == _state(hook, owners) and written.isdisjoint(open_for_writing().values()):
        journal.hook_files[name] = sorted(filter(os.path.lexists, written))[:MOST_FILES]
        journal.write()
    return result


def once_in_setup(label: str, act: Callable[[], object]) -> None:
    """Call the function `act`, unless this worker replaces a main worker (rank 0) that has completed the same call.

    Calls are matched by `label` and by their order. Once this worker has begun training, no call is skipped.
    """
    if (session := session_in_setup()) is None or not session.is_main:
        act()
    elif (name := name_here(label)) not in (journal := journal_of(session)).hooks:
        act()
        journal.hooks.append(name)
        journal.write()


def continues_experiment() -> bool:
    """Return whether this starting worker continues earlier training, as after a resume or a worker's death.

    If so, the caller must keep the existing log files. The script may already have deleted them while starting up. So
    this function first restores them from orch's backups, and the caller can read them.
    """
    if (session := session_in_setup()) is None:
        return False
    session.outputs.put_back()
    return session.step > 0 or journal_of(session).passed >= 0


def _state(hook: Callable[..., Any], owners: list[Any]) -> list[object]:
    """Return a fingerprint that reveals whether a framework's `hook` has changed anything in this process's memory.

    It covers the hook's globals and the attributes of the objects in `owners`. It ignores the `already_saved` flag of
    Lightning's `SaveConfigCallback`.
    """
    holders = [getattr(inspect.unwrap(hook), "__globals__", {}), *(getattr(owner, "__dict__", {}) for owner in owners)]
    values = [item for holder in holders for item in holder.items() if item[0] not in IGNORED]
    inner = (
        value if isinstance(value, dict) else getattr(value, "__dict__", {})
        for _, value in values
        if type(value) is dict or is_own(type(value))
    )
    values += [item for holder in inner for item in islice(holder.items(), MOST_ITEMS) if item[0] not in IGNORED]
    marks = [(name, id(value), len(value) if isinstance(value, list | dict | set) else 0) for name, value in values]
    return [*marks, trackers.opened, RemovableHandle.next_id]
