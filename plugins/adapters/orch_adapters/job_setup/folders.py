"""The operations on folders of a set-up that runs among the job's own output.

A folder is the job's if a framework writes its output there, or if the first set-up has created it. A later worker can
create such a folder again, does not delete it, and sees neither the job's checkpoints in it nor that it is in use.
"""

import linecache
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from orch_adapters.job_setup import timestamps
from orch_adapters.job_setup.decisions import is_script_call, name_of_path, session_in_setup
from orch_adapters.job_setup.patching import replace_function
from orch_adapters.script_variables import script_frames
from orch_runtime.api.training import AdapterSession

WRAPS_FILE_CALLS = True  # the pinning of files skips the frames of this module when it looks for the caller
CHECKPOINT = re.compile(r"(checkpoint|step|epoch)[-_]\d+")
LAST_CHECKPOINT = "transformers.trainer_utils"  # the module of `get_last_checkpoint`
OUTPUT, CREATED, SETUP_END = "output in", "created", "the end of the first set-up"  # names of decisions
EMPTY, IN_USE = "was empty", "had files"
MOST_CREATED = 32

_created: set[str] = set()  # by this process
_hidden_after: float | None = None


def install() -> None:
    replace_function("listdir", _listdir, os)
    replace_function("mkdir", _mkdir, os)
    replace_function("rmtree", _rmtree, shutil)


def claim_folder(folder: Any) -> None:
    """Declare `folder` as the job's output folder, before the framework writes into it."""
    if folder and "://" not in str(folder) and (session := session_in_setup()) is not None:
        session.decisions.decide(
            name_of_path(OUTPUT, folder), IN_USE if os.path.isdir(folder) and os.listdir(folder) else EMPTY
        )


def end_setup(session: AdapterSession) -> None:
    session.decisions.record(SETUP_END, time.time())


@contextmanager
def without_checkpoints_after(moment: float) -> Iterator[None]:
    """Hide newer checkpoints from the script, which would count an interrupted one and delete a good one for it."""
    global _hidden_after
    _hidden_after = moment
    try:
        yield
    finally:
        _hidden_after = None


def _listdir(plain: Callable[..., list[Any]], path: Any = ".") -> list[Any]:
    names, moment = plain(path), _hidden_after
    if not is_script_call(path, LAST_CHECKPOINT):
        return names
    if (session := session_in_setup()) is not None:
        is_trainers = sys._getframe(1).f_globals["__name__"] == LAST_CHECKPOINT
        if session.decisions.get(name_of_path(OUTPUT, path)) == EMPTY and (is_trainers or _is_condition()):
            return []
        if not is_trainers and _is_jobs(session, path):  # the Trainer may have deleted its first checkpoint
            moment = session.decisions.get(SETUP_END)
    return names if moment is None else [name for name in names if not _is_checkpoint_after(Path(path, name), moment)]


def _is_condition() -> bool:
    """Return whether the script's present line only tests a listing."""
    lines = (linecache.getline(one.f_code.co_filename, one.f_lineno) for one in script_frames(sys._getframe()))
    return re.match(r"\s*(if|elif|and|or|assert)\b(?!.* in )", next(lines, "")) is not None


def _is_checkpoint_after(path: Path, moment: float) -> bool:
    try:
        return CHECKPOINT.fullmatch(path.name) is not None and path.stat().st_mtime > moment
    except FileNotFoundError:
        return True


def _mkdir(plain: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
    if not is_script_call(path) or (session := session_in_setup()) is None:
        return plain(path, *args, **options)
    name = name_of_path(CREATED, path)
    has_time = any(len(text) >= 6 and text in os.fspath(path) for text in timestamps.decided)
    if has_time and len(_created) < MOST_CREATED:  # all workers have the same time, and may come here at once
        session.decisions.decide(name, not os.path.lexists(path))
    try:
        plain(path, *args, **options)
    except FileExistsError:
        if name in _created or not ((has_time or session.is_late) and session.decisions.get(name)):
            raise
    else:
        _created.add(name)
        if len(_created) <= MOST_CREATED and not session.step:
            session.decisions.record(name, True)
    return None


def _rmtree(plain: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
    session = session_in_setup() if is_script_call(path) and name_of_path(CREATED, path) not in _created else None
    if session is not None and session.is_late and session.decisions.get(SETUP_END):
        folder = Path(path).absolute()
        if any(_is_jobs(session, one) for one in (folder, *folder.glob("*/"), *folder.glob("*/*/"))):
            print(f"orch: {path} has the job's output, so this worker does not delete it", file=sys.stderr)
            return
    plain(path, *args, **options)


def _is_jobs(session: AdapterSession, path: Any) -> bool:
    return any(session.decisions.get(name_of_path(kind, path)) for kind in (OUTPUT, CREATED))
