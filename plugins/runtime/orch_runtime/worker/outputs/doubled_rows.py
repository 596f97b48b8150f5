"""The check for a log to which every worker appends the same rows.

Outside of passes, all workers of a script's own loop have the same values. So a script that does not tell its workers
apart would write each row once per worker.
"""

import functools
import linecache
import re
import sys

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import MAIN
from orch_runtime.local.kept_files import shown
from orch_runtime.worker.outputs.output_record import OutputRecord, Use
from orch_runtime.worker.user_code.script_code import is_own_module

DOUBLED = (
    "every worker runs the whole script, so each would append the same rows to {path}: write it in a function that you "
    "give to run.once(), or under `if run.is_main:`"
)
IDENTITY = re.compile(r"RANK|ORCH_WORKER|getpid|gethostname")


def check_append(record: OutputRecord, path: str, *, is_resumed: bool) -> None:
    """Raise ConfigurationError if another worker appends to `path`, too. This worker must have recorded its append.

    The records include earlier runs, since when the script may have been repaired. So the main worker of a resumed job
    leaves the check to the others.
    """
    if record.is_adapted or (is_resumed and record.slot == MAIN) or tells_workers_apart():
        return
    record.refresh()
    if any(Use.DIRECT | Use.LOG in use for slot, use in record.uses.get(path, {}).items() if slot != record.slot):
        raise ConfigurationError(DOUBLED.format(path=shown(path)))


@functools.cache
def tells_workers_apart() -> bool:
    """Return whether the script mentions something by which the rows of its workers may differ."""
    modules = (module for name, module in sys.modules.copy().items() if is_own_module(name))
    files = (getattr(module, "__dict__", {}).get("__file__") for module in modules)
    return any(IDENTITY.search(line) for file in files if isinstance(file, str) for line in linecache.getlines(file))
