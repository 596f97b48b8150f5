"""The two cells of `make compat` that CI runs."""

import shutil

import pytest

from tests.compat.__main__ import run
from tests.compat.cells import BY_NAME

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200), pytest.mark.proves("other versions")]


@pytest.mark.thorough
def test_the_hugging_face_trainer_and_automatic_saving_work_with_the_oldest_supported_transformers():
    report = run(BY_NAME["transformers-oldest"], ("trainer", "autosave"))
    assert report["passed"], report
    assert report["versions"]["transformers"] == "5.3.0"


@pytest.mark.skipif(not shutil.which("python3.15"), reason="needs python3.15")
def test_a_plain_pytorch_training_loop_works_on_the_newest_supported_python():
    report = run(BY_NAME["python-3.15"], ("loop",))
    assert report["passed"], report
    assert report["versions"]["python"].startswith("3.15.")
