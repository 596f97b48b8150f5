"""The explanation of an error that arises because several workers use the same path at the same time."""

import errno
import os

from orch_runtime.local.kept_files import shown
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.worker.outputs.file_events import FileEvent, Operation

RACES = (errno.EEXIST, errno.ENOENT, errno.ENOTEMPTY)
CAUSE = "orch: every worker runs the whole script, so another worker may have {done} {path} at the same time: {remedy}"
ON_ONE_WORKER = "put such code under `if run.is_main:`, or give it to `run.once`, which the other workers wait for"
UNDER_FRAMEWORK = "put such code under the framework's test for the main process, such as `is_main_process`"


def hint(error: BaseException, last: FileEvent, record: OutputRecord) -> str:
    """Return a note for `error` if another worker's use of the same path explains it, and otherwise "".

    `last` is the script's last file operation since it has passed a point of its loop.
    """
    path = os.path.realpath(last.path) if last.operation is Operation.READ else last.path
    record.refresh()
    uses_of_others = [use for slot, use in record.uses.get(path, {}).items() if slot != record.slot]
    remedy = UNDER_FRAMEWORK if record.is_adapted else ON_ONE_WORKER
    if last.operation is Operation.READ:
        is_written_by_others = any(use & (Use.DIRECT | Use.WRITTEN_IN_SETUP) for use in uses_of_others)
        is_written_here = bool(record.use_of(path, record.slot) & (Use.DIRECT | Use.WRITTEN_IN_SETUP))
        is_contested = is_written_by_others and is_written_here
        return CAUSE.format(done="written", path=shown(path), remedy=remedy) if is_contested else ""
    if not (isinstance(error, OSError) and error.errno in RACES and _names(error, last)):
        return ""
    if last.operation in (Operation.REMOVE, Operation.RENAME):
        return CAUSE.format(done="moved or deleted", path=shown(last.source or path), remedy=remedy)
    if last.operation is Operation.MAKE_FOLDER:
        remedy = f"pass exist_ok=True, or {remedy}"
    return CAUSE.format(done="created", path=shown(path), remedy=remedy) if uses_of_others else ""


def _names(error: OSError, event: FileEvent) -> bool:
    """Return whether `error` is about the file of `event`. A call such as `shutil.rmtree` reports only a name."""
    files = (file for file in (error.filename, error.filename2) if isinstance(file, str | bytes | os.PathLike))
    return os.path.basename(event.given) in {os.path.basename(os.path.abspath(os.fsdecode(file))) for file in files}
