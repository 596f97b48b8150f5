"""Tests that a worker other than the main one opens no tracker run. The trackers are stand-ins."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.outputs import single_trackers
from orch_runtime.worker.outputs.single_trackers import SingleTrackers


@pytest.fixture
def worker(monkeypatch):
    class FileWriter:
        def __init__(self, folder):
            self.folder = folder

    modules = {name: ModuleType(name) for name in ("wandb", "mlflow", "tensorboardX.writer")}
    modules["wandb"].init = lambda mode="offline": mode
    modules["mlflow"].start_run = lambda run_id=None: "run"
    modules["tensorboardX.writer"].FileWriter = FileWriter
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.setattr(single_trackers, "tells_workers_apart", lambda: False)  # it would search the tests' modules
    for name in ("mentions_rank", "mentions_artifacts"):
        monkeypatch.setattr(single_trackers, name, lambda: False)
    monkeypatch.delenv("WANDB_MODE", raising=False)
    found = SimpleNamespace(outputs=SimpleNamespace(acts_for_job=False, diverted="own/{}".format), relies=[], own=False)
    found.trackers = SingleTrackers(found.outputs, lambda: found.relies.append(True), lambda: found.own)
    found.trackers.install(lambda name, act: name in modules and act())
    found.call = lambda source, module="__main__": eval(
        source, {"__name__": module, "FileWriter": FileWriter} | modules
    )
    return found


@pytest.mark.parametrize(
    ("call", "plain", "diverted"), [("wandb.init()", "offline", "disabled"), ("FileWriter('a').folder", "a", "own/a")]
)
def test_only_a_run_that_the_script_opens_on_every_worker_is_left_to_the_main_worker(worker, call, plain, diverted):
    assert (worker.call(call, "transformers"), worker.relies) == (plain, [])
    assert (worker.call(call), worker.relies) == (diverted, [True])
    worker.outputs.acts_for_job = True
    assert worker.call(call) == plain


def test_a_script_that_uses_artifacts_gets_a_real_run_and_a_notice(worker, monkeypatch):
    monkeypatch.setattr(single_trackers, "mentions_artifacts", lambda: True)
    worker.outputs.warn = (notices := []).append
    assert (worker.call("wandb.init()"), notices) == ("offline", [single_trackers.ARTIFACTS])


def test_a_folder_that_may_be_named_after_a_rank_is_not_diverted(worker, monkeypatch):
    monkeypatch.setattr(single_trackers, "mentions_rank", lambda: True)
    assert [worker.call(f"FileWriter('{name}').folder") for name in ("rank1", "a")] == ["rank1", "own/a"]


@pytest.mark.parametrize(("arguments", "variable"), [("'id'", ""), ("run_id='id'", ""), ("", "id")])
def test_every_worker_may_continue_an_existing_mlflow_run(worker, monkeypatch, arguments, variable):
    monkeypatch.setenv("MLFLOW_RUN_ID", variable)
    worker.own = True
    assert worker.call(f"mlflow.start_run({arguments})") == "run"


def test_an_mlflow_run_on_every_worker_is_refused_once_the_script_turns_out_to_use_orchs_api(worker):
    assert worker.call("mlflow.start_run()") == "run"
    worker.own = True
    with pytest.raises(ConfigurationError, match=r"under `if run\.is_main:`"):
        worker.trackers.check()
