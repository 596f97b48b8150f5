"""Tests of which errors of W&B a rank passes over."""

import sys
from types import SimpleNamespace

import pytest

from orch_torchrun.process import tracker_errors


def test_a_dead_wandb_raises_only_until_the_notice_which_may_come_a_moment_later(monkeypatch):
    class Run:
        def _log(self, data):
            raise ConnectionResetError("Connection lost")

    answers = []
    errors = tracker_errors.TrackerErrors(lambda: bool(answers and answers.pop()))
    monkeypatch.setitem(sys.modules, "wandb.sdk.wandb_run", SimpleNamespace(Run=Run))
    errors.guard_wandb()
    monkeypatch.setattr(tracker_errors, "NOTICE_S", 0.0)
    with pytest.raises(ConnectionResetError):
        Run()._log({})
    monkeypatch.setattr(tracker_errors, "NOTICE_S", 3600.0)
    answers += [True, False]
    Run()._log({})
    assert ["ConnectionResetError" in text for text in errors.messages] == [True]
