"""Tests of reading and changing the variables and counters of running functions, without disturbing other threads."""

import gc
import io
import itertools
import sys
from types import SimpleNamespace

import pytest
from tqdm import tqdm

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.internals import frame_variables

total = 1


def test_a_script_variable_is_looked_up_by_name_in_the_running_function_then_its_callers_then_the_module():
    def train():
        count = 1
        frame = sys._getframe()
        found = frame_variables.find(frame, ["count", "best", "total", "nowhere"])
        frame_variables.assign(frame, {name: value + 1 for name, value in found.items()})
        return found, count

    def main():
        best = count = 5
        found, trained = train()
        return found, trained, best, count

    assert main() == ({"count": 1, "best": 5, "total": 1}, 2, 6, 5)
    assert total == 2


def test_a_misspelled_name_of_a_script_variable_raises_a_configuration_error():
    def train():
        later = None  # noqa: F841 - it need not have a value yet
        frame_variables.check(sys._getframe(), ["later", "total"])
        with pytest.raises(ConfigurationError, match="no variable coutn"):
            frame_variables.check(sys._getframe(), ["coutn"])

    train()


def test_an_iterator_can_change_the_count_of_the_tqdm_progress_bar_that_wraps_it():
    bar = tqdm(Source(), total=9, disable=False, file=io.StringIO())
    steps = iter(bar)
    next(steps)
    next(steps)  # each one is counted as the fifth after the one before
    steps.close()
    assert (bar.initial, bar.n) == (8, 9)


class Source:
    """Its first item is one that others have counted as the fifth."""

    def __iter__(self):
        return self

    def __next__(self):
        frame_variables.shift_count(self, sys._getframe(1), 4)
        return "x"


def handed_on(items):
    yield from items


@pytest.mark.parametrize(
    "around",
    [
        lambda items: enumerate(items),
        lambda items: enumerate(handed_on(item for item in items)),
        lambda items: handed_on(item for item in enumerate(items)),
    ],
)
def test_an_iterator_can_change_the_counter_of_the_enumerate_that_wraps_it_without_affecting_others(
    around, monkeypatch
):
    monkeypatch.delattr(gc, "get_objects")  # it shows tuples that other threads are making, and breaks them
    other = enumerate(itertools.repeat("y"))
    assert next(around(Source())) == (4, "x")
    assert next(other) == (0, "y")


def test_a_module_variable_can_be_set_by_name_even_if_a_comprehension_uses_the_same_name():
    text = "count, other = 1, 2\n[count for count in ()]\nframes.assign(sys._getframe(), {'count': 5})"
    script = {"frames": frame_variables, "sys": sys}
    exec(compile(text, "<script>", "exec"), script)
    assert (script.get("count"), script.get("other")) == (5, 2)


@pytest.mark.parametrize(
    ("line", "is_own"),
    [
        ("global count; [count for count in ()]", False),
        ("[count for count in ()]", False),
        ("[lambda: 0 for other, count in () if [count for count in ()]]", False),
        ("count = 1; [count for count in ()]", True),
        ("count = sum([count for count in (1,)])", True),
    ],
)
def test_a_variable_can_be_read_and_set_from_a_function_in_which_a_comprehension_uses_the_same_name(line, is_own):
    script = {"frames": frame_variables, "sys": sys, "count": 1}
    exec(
        f"def train():\n {line}\n found = frames.find(sys._getframe(), ['count'])\n"
        f" frames.assign(sys._getframe(), {{'count': 5}})\n return found, eval('count')",
        script,
    )
    assert script["train"]() == ({"count": 1}, 5)
    assert script["count"] == (1 if is_own else 5)


@pytest.mark.parametrize(("line", "found"), [("pass", "local"), ("sys.best", "local"), ("global best; best", "global")])
def test_a_global_hides_a_callers_variable_only_if_the_code_on_the_way_uses_it(line, found):
    script = {"frames": frame_variables, "sys": SimpleNamespace(best=0, _getframe=sys._getframe), "best": "global"}
    exec(f"def train():\n {line}\n return frames.find(sys._getframe(), ['best'])", script)
    exec("def main():\n best = 'local'\n return train()", script)
    assert script["main"]() == {"best": found}
