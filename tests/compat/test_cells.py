"""The two cells of `make compat` that CI runs."""

import shutil

import pytest

from tests.compat.__main__ import run
from tests.compat.cells import BY_NAME

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200), pytest.mark.proves("other versions")]


def test_the_trainer_and_autosave_work_with_the_oldest_transformers():
    report = run(BY_NAME["transformers-oldest"], ("trainer", "autosave"))
    assert report["passed"], report
    assert report["versions"]["transformers"] == "5.3.0"


@pytest.mark.skipif(not shutil.which("micromamba"), reason="micromamba installs the other Python")
def test_an_ordinary_loop_works_on_the_newest_python():
    report = run(BY_NAME["python-3.14"], ("loop",))
    assert report["passed"], report
    assert report["versions"]["python"].startswith("3.14.")
