"""The storm picks its victims from a status that may be out of date by a moment."""

import os
from unittest.mock import Mock

import pytest

from orch_demo.scenarios import storm


def test_a_victim_that_has_just_ended_by_itself_is_replaced_by_another_one(monkeypatch: pytest.MonkeyPatch):
    victims = iter([("joining worker", 101), ("worker", 102)])
    monkeypatch.setattr(storm, "_next", lambda *_, **__: next(victims))
    kill = Mock(side_effect=[ProcessLookupError, None])
    monkeypatch.setattr(os, "kill", kill)
    dead = set[int]()
    assert storm._kill(Mock(), dead, coordinator=False) == "worker"
    assert [call.args[0] for call in kill.call_args_list] == [101, 102]
    assert dead == {101, 102}
