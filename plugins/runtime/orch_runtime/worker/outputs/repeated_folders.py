"""A patch of `os.mkdir` that lets training code run a second time although its folder already exists.

Code runs again when a stopped job resumes, when lost steps are recomputed, and when a replacement for worker `w0`
finishes that worker's tasks. A `mkdir` in that code would raise FileExistsError only because of the repetition. So the
patch suppresses the error, once for each folder. The files in the folder are kept.
"""

import os
from collections.abc import Callable
from typing import Any

from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.outputs.file_events import located

PATCH = Patch(
    "os.mkdir",
    reason="Lets code that runs again after a stop or a failure create its folder again.",
    off="--no-integrations",
)


def allow_again(record: OutputRecord, step: Callable[[], int], claim: Callable[[str], bool]) -> None:
    """Patch `os.mkdir` so that code which runs again does not fail on the folders that it created the first time.

    FileExistsError is suppressed once for each such folder. A folder qualifies if it was created in a step that is now
    being repeated, or while the user was stopping the job.

    Args:
        step: A function that returns the number of steps completed at the script's current position.
        claim: A function that takes a folder, and returns whether this process is redoing the work of its creator.
    """
    folders: dict[str, int | None] = {path: at for path, at in record.made_at.items() if at >= step()}
    folders |= {path: None for path in record.paths(Use.CREATED_AT_STOP) if path not in record.made_at}

    def mkdir(original: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
        try:
            original(path, *args, **options)
        except FileExistsError:
            folder = located(os.fsdecode(path)) if options.get("dir_fd") is None else ""
            if folders.get(folder, -1) not in (None, step()) or not claim(folder):
                raise
            del folders[folder]

    if folders:
        PATCH.replace_function("mkdir", mkdir, os)
