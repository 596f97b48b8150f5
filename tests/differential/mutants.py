"""Faults that orch once had, which can be put back to check that the differential test finds them.

A copy of this module lies beside the script, and `probe` applies one mutant in each worker before the set-up.
"""

import os
import shutil
from collections.abc import Callable
from typing import Any
from unittest.mock import patch


def skipped_deletion() -> None:
    """Skip `shutil.rmtree` in the set-up of a resumed job, and let the script create its folders again."""
    from orch_adapters.job_setup.decisions import session_in_setup

    def is_resuming() -> bool:
        return (session := session_in_setup()) is not None and bool(session.spec.resume)

    rmtree, mkdir = shutil.rmtree, os.mkdir
    _replace("shutil.rmtree", lambda *args, **options: None if is_resuming() else rmtree(*args, **options))
    _replace("os.mkdir", lambda path, *args: None if os.path.isdir(path) and is_resuming() else mkdir(path, *args))


def old_time() -> None:
    """Give a resumed job the times of the first run, and leave the log of that name unprotected."""
    from orch_adapters.job_setup import timestamps
    from orch_runtime.worker.outputs.file_keeper import FileKeeper
    from orch_runtime.worker.view.decisions import Decisions

    def keep(self: FileKeeper, path: str, *args: Any, **options: Any) -> None:
        if not any(time in os.path.basename(path) for time, _ in timestamps.formatted):
            original(self, path, *args, **options)

    original = FileKeeper.keep
    patch.object(Decisions, "decide_for_run", Decisions.decide).start()
    patch.object(FileKeeper, "keep", keep).start()


def lost_tensor() -> None:
    """List a tensor under the first name found, and leave it out of a module if a loop variable has named it."""
    from orch_runtime.worker.variables.script_variables import _Walk

    def visit(self: _Walk, path: Any, value: Any) -> None:
        self._ids = {}
        if not (path in self.table.weights and id(value) in self._seen):
            original(self, path, value)

    original = _Walk.visit
    patch.object(_Walk, "visit", visit).start()


def score_without_weights() -> None:
    """Pass only the numbers among the main worker's variables on to its successor."""
    from orch_runtime.api.training import encode

    def encode_numbers(state: Any) -> Any:
        return encode({"changes": {path: one for path, one in state["changes"].items() if isinstance(one[1], float)}})

    _replace("orch_adapters.main_worker.variables.encode", encode_numbers)


def doubled_appends() -> None:
    """Let every worker append to the script's logs."""
    _replace("orch_adapters.main_worker.single_writes.discard_while", lambda *_: None)


MUTANTS = {
    one.__name__: one for one in (skipped_deletion, old_time, lost_tensor, score_without_weights, doubled_appends)
}


def apply(name: str) -> None:
    """Apply a mutant, unless the script runs without orch."""
    if "ORCH_WORKER" in os.environ:
        MUTANTS[name]()


def _replace(target: str, function: Callable[..., object]) -> None:
    patch(target, function).start()  # raises if the product no longer has that name
