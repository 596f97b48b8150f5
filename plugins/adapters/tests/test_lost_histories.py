"""A new main worker names a history that has grown before, unless the job's state has restored it."""

from types import SimpleNamespace

import pytest

from orch_adapters.lost_histories import LostHistories
from orch_runtime.worker.variables.script_variables import ScriptObjects


class Logger:
    def __init__(self):
        self.tables = {"loss": []}


def watching(logger, decisions, warnings, variables):
    record = SimpleNamespace(get=decisions.get, record=decisions.setdefault)
    session = SimpleNamespace(is_main=True, steps_applied=5, decisions=record, doubt=warnings.append)
    histories = LostHistories(session, ScriptObjects({"script": variables}))
    histories.watch({"loggers": [logger]})
    return histories


@pytest.mark.parametrize("case", ["lost", "restored", "listed", "unused"])
def test_a_new_main_worker_warns_only_about_in_memory_logs_that_were_not_restored(case):
    decisions = {}
    warnings = []
    first = Logger()
    histories = watching(first, decisions, warnings, {"tables": first.tables} if case == "listed" else {})
    first.tables["loss"] += [] if case == "unused" else [0.5]
    histories.check(is_end=False)
    second = Logger()
    histories = watching(second, decisions, warnings, {})
    second.tables["loss"] += [0.5] if case == "restored" else []
    histories.check(is_end=False)
    assert ["in loggers[0].tables['loss']," in text for text in warnings] == ([True] if case == "lost" else [])
