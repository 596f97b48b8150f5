"""A new main worker gets the in-memory logs of a library's objects back, or the job fails."""

from collections import defaultdict
from types import SimpleNamespace

import pandas as pd

from orch_adapters.histories import Histories
from orch_runtime.api.training import decode, encode
from orch_runtime.worker.variables.script_variables import ScriptObjects


class Logger:
    def __init__(self):
        self.lists = defaultdict(list)
        self.table = None


class Job:
    def __init__(self):
        self.decided, self.errors, self.returns = {}, [], []
        self.doubts = []

    def worker(self, logger, *, comes_later, is_main=True, variables=()):
        decisions = SimpleNamespace(
            get=self.decided.get, record=self.decided.setdefault, fail_at_end=self.errors.append
        )
        session = SimpleNamespace(is_main=is_main, steps_applied=5, decisions=decisions, comes_later=comes_later)
        session.doubt = self.doubts.append
        histories = Histories(session, ScriptObjects({"script": dict(variables)}))
        histories.watch({"loggers": [logger]})
        return histories

    def log(self, *losses, is_listed=False):
        """Return the histories of a first main worker that has logged `losses`."""
        logger = Logger()
        histories = self.worker(logger, comes_later=False, variables={"lists": logger.lists} if is_listed else {})
        logger.lists["loss"] += losses
        histories.search(is_end=False)
        return histories, logger

    def take_over(self, sender):
        """Return the logger of a new main worker that has loaded the state of `sender`, or of an old release."""
        histories = self.worker(logger := Logger(), comes_later=True)
        if sender is not None:
            histories.load_state_dict(decode(encode(sender.state_dict())))
        histories.recover(self.returns.append)
        return logger


def test_the_main_workers_checkpoint_restores_lists_and_tables():
    job = Job()
    histories, first = job.log(0.5, 0.25)
    first.table = pd.DataFrame({"step": [1, 2], "loss": [0.5, 0.25]})
    second = job.take_over(histories)
    assert (second.lists, job.returns, job.errors) == ({"loss": [0.5, 0.25]}, [], [])
    assert second.table.equals(first.table)


def test_the_job_returns_to_a_checkpoint_if_the_state_comes_from_another_worker():
    job = Job()
    job.log(0.5)
    job.take_over(job.worker(Logger(), comes_later=False, is_main=False))
    assert (job.returns, job.errors) == (["loggers[0].lists.loss"], [])


def test_the_job_goes_on_if_nothing_has_grown_outside_the_scripts_own_objects():
    job = Job()
    job.log()
    job.log(0.5, is_listed=True)
    job.take_over(job.worker(Logger(), comes_later=False, is_main=False))
    assert (job.returns, job.errors) == ([], [])


def test_the_job_fails_at_its_end_if_no_checkpoint_can_have_the_history():
    job = Job()
    histories, _ = job.log(object())
    job.take_over(histories)
    job.take_over(None)
    assert [error.startswith("loggers[0].lists.loss lacks its entries") for error in job.errors] == [True, True]
    assert job.returns == []


def test_a_history_that_an_old_release_has_recorded_causes_a_doubt_and_no_return():
    job = Job()
    job.decided["#the history in loggers[0]"] = {"path": "loggers[0].lists.loss", "step": 1}
    job.take_over(job.worker(Logger(), comes_later=True))
    assert (job.returns, job.errors, len(job.doubts)) == ([], [], 1)


def test_a_missing_dictionary_is_created_but_a_missing_object_is_not():
    job = Job()
    histories, first = job.log()
    first.tracker = Logger()
    first.tracker.lists["loss"].append(0.5)
    first.rows = {"train": [1]}
    second = job.take_over(histories)
    assert (hasattr(second, "tracker"), second.rows) == (False, {"train": [1]})
    assert [error.partition(" lacks")[0] for error in job.errors] == ["loggers[0].tracker.lists.loss"]


def test_a_list_that_has_shrunk_is_no_history_but_a_later_one_is():
    job = Job()
    histories, logger = job.log(0.5, 0.25)
    logger.lists["loss"] = [0.125]
    histories.search(is_end=False)
    assert not histories.has_history(logger)
    other = job.worker(Logger(), comes_later=False, is_main=False)
    job.take_over(other)
    assert job.returns == []
    logger.lists["epochs"].append(1)
    histories.search(is_end=False)
    job.take_over(other)
    assert job.returns == ["loggers[0].lists.epochs"]
