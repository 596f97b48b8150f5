"""The search for the files that a script has written without ``run.save``, on a host whose disk is about to vanish.

The job's record lacks the files of native code and subprocesses, such as safetensors. So this also searches the working
directory and the script's folders for files that have changed since the main worker started.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from orch_core.contracts.ids import MAIN
from orch_core.contracts.job import JobFile
from orch_runtime.checkpoints.runs import STORED
from orch_runtime.local.kept_files import outputs_folder
from orch_runtime.local.output_record import CLOCK_LAG_S, OutputRecord, Use, folders_above, is_within
from orch_runtime.local.saved_files import SavedFile
from orch_runtime.local.temporary_places import hosts_vanish, may_vanish


def found(job: JobFile, job_folder: Path) -> Iterator[SavedFile]:
    """Yield the files of training, and the set-up's files beside them, that would be lost with this host.

    A folder that only the set-up fills, such as that of a downloaded data set, is no result of the job.
    """
    if not hosts_vanish(job.spec):
        return
    record = _record_of(job, job_folder)
    store = os.path.realpath(job.spec.checkpoint_url(str(job_folder.parent)).removeprefix("file://"))
    home = os.path.realpath(job_folder.parent)

    def is_at_risk(path: str) -> bool:
        is_stored = is_within(path, store) and STORED.match(path.removeprefix(f"{store}/"))
        is_ignored = is_stored or is_within(path, home) or record.is_library_cache(path) or "/__pycache__" in path
        return not is_ignored and may_vanish(job, Path(path))

    candidates = {*filter(is_at_risk, record.paths(Use.NONE))}
    for top in filter(is_at_risk, {record.root, *record.paths(Use.FOLDER), *record.paths(Use.CREATED)}):
        for folder, inner, names in os.walk(top):
            inner[:] = [name for name in inner if folder != "/" and is_at_risk(os.path.join(folder, name))]
            paths = (os.path.join(folder, name) for name in names)
            candidates.update(path for path in paths if _changed_at(path) > record.main_started_at and is_at_risk(path))
    files = {path for path in candidates if os.path.isfile(path)}
    trained_at = record.trained_at - CLOCK_LAG_S
    of_training = {path for path in files if Use.WRITTEN in record.use_of(path) or _changed_at(path) > trained_at}
    above = {folder for path in of_training for folder in folders_above(path)}
    in_use = {folder for folder in above if record.use_of(folder) or is_within(os.path.dirname(folder), record.root)}
    for path in sorted(files):
        if path in of_training or os.path.dirname(path) == record.root or not in_use.isdisjoint(folders_above(path)):
            with suppress(FileNotFoundError):
                yield _described(path, record)


def recorded(job: JobFile, job_folder: Path) -> list[SavedFile]:
    """Return those of these files that the main worker's training is known to have written. This needs no search."""
    record = _record_of(job, job_folder)
    files = []
    for path in record.paths(Use.WRITTEN | Use.DIRECT, MAIN):
        with suppress(FileNotFoundError):
            files += [_described(path, record)] if os.path.isfile(path) and may_vanish(job, Path(path)) else []
    return files


def _record_of(job: JobFile, job_folder: Path) -> OutputRecord:
    record = OutputRecord(outputs_folder(job_folder, job.spec.name), "", job.started_at, resumes=False)
    record.refresh()
    return record


def _described(path: str, record: OutputRecord) -> SavedFile:
    use = record.use_of(path)
    is_of_run_once = Use.WRITTEN in use and Use.DIRECT not in use
    is_copy = bool(use) and not (is_of_run_once or record.use_of(path, MAIN))
    status = os.stat(path)
    relative = os.path.relpath(path, record.root) if is_within(path, record.root.rstrip("/")) else ""
    call = (0, -1, 0 if is_copy else status.st_mtime_ns)
    is_log = Use.LOG in use and Use.REWRITTEN not in use
    return SavedFile(path, relative, call, status.st_size, status.st_mtime_ns, is_copy, is_log)


def _changed_at(path: str) -> float:
    with suppress(OSError):
        return os.path.getmtime(path)
    return 0.0
