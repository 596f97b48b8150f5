"""Keyword arguments become the options of `orch run`."""

from pathlib import Path

import click
import numpy as np
import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_jobs.run_options import option_words
from orch_runtime.api.cli import declared


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"workers": 3, "keep_best": "max:score"}, "--workers 3 --keep-best max:score"),
        ({"seed": 0, "grace": np.float64(2.5)}, "--seed 0 --grace 2.5"),
        ({"dashboard": True, "insecure": False, "on": None}, "--dashboard"),
        ({"no_integrations": True}, "--no-integrations"),
        ({"summary": Path("out/s.json")}, "--summary out/s.json"),
        ({"on_opt": {"time": 60, "exclusive": True}}, "--on-opt time=60 --on-opt exclusive=true"),
        ({"on_opt": "time=60"}, "--on-opt time=60"),
        ({"skip_steps": [7, "20-30"]}, "--skip-steps 7 --skip-steps 20-30"),
        ({"env": {"A": None, "B": ""}}, "--env A --env B="),
        ({"wrokers": None}, "--wrokers"),
    ],
)
def test_each_kind_of_value_has_its_words(options, words):
    assert option_words(options) == words.split()


@pytest.mark.parametrize(
    "options", [{"checkpoint": False}, {"workers": True}, {"dashboard": "no"}, {"seed": [1, 2]}, {"on": {"a": 1}}]
)
def test_a_value_that_would_be_dropped_or_misread_is_refused(options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        option_words(options)


def test_a_new_flag_of_orch_run_needs_no_change(monkeypatch):
    more = [click.Option(["--new-tag"], multiple=True), click.Option(["--new-switch"], is_flag=True)]
    monkeypatch.setattr("orch_jobs.run_options.declared", lambda: [*declared(), *more])
    words = option_words({"new_tag": ("a", "b"), "new_switch": True})
    assert words == ["--new-tag", "a", "--new-tag", "b", "--new-switch"]
