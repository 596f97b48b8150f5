"""The summaries of written files, and their comparison."""

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from orch_check import written_files
from orch_check.compare_files import compare_files, compare_resumed_files, compare_with_reference
from orch_check.written_files import Content

LOG, A, B, C = Content(), *(Content(frozenset([number])) for number in range(3))


@pytest.mark.parametrize(
    ("calm", "again", "killed", "details"),
    [
        ({"1.png": LOG, "2.png": LOG}, None, {"1.png": LOG}, ["2.png is missing"]),
        ({"1.pt": A, "2.pt": B}, None, {"1.pt": B, "2.pt": A}, ["1.pt has other tensors"]),
        ({"card.md": Content(entries=4)}, None, {"card.md": Content(entries=3)}, ["card.md has 3 rows instead of 4"]),
        ({"m.csv": Content(rows=10)}, None, {"m.csv": Content(rows=9)}, ["m.csv has 9 rows instead of 10"]),
        ({"98.log": LOG}, {"120.log": LOG}, {"101.log": LOG, "102.log": LOG}, []),
        ({"98.log": LOG}, {"120.log": LOG}, {}, ["98.log is missing"]),
        ({"tfevents.1798488329": LOG}, None, {"tfevents.1798488340": LOG}, []),
        ({"xq.log": LOG}, {"kz.log": LOG}, {"pw.log": LOG}, []),
        ({"t1/m.pt": A}, {"t3/m.pt": A}, {"t2/m.pt": A}, []),
        ({"t1/m.pt": A}, {"t3/m.pt": A}, {"t2/m.pt": B}, ["no file has the tensors of t1/m.pt"]),
        ({"t1/m.pt": A}, {"t4/m.pt": A}, {"t2/m.pt": B, "t3/m.pt": A}, ["the saves are spread over t2 and t3"]),
    ],
)
def test_only_what_the_kill_has_changed_is_a_difference(calm, again, killed, details):
    comparison = compare_files(calm, killed, 10, again)
    assert ([one.detail for one in comparison.differences], comparison.not_compared) == (details, [])


def test_tensors_that_differ_without_a_kill_are_reported_as_not_compared():
    comparison = compare_files({"m.pt": A}, {"m.pt": B}, 10, {"m.pt": C})
    assert not comparison.differences
    assert comparison.not_compared == ["m.pt, because it differs between two equal jobs"]


@pytest.mark.parametrize(
    ("reference", "job", "exact", "details"),
    [
        ({"m.csv": Content(rows=3)}, {"m.csv": Content(rows=6)}, False, ["m.csv has 6 rows instead of 3"]),
        ({"best-3.pt": A}, {"best-4.pt": B}, False, []),
        ({"best-3.pt": A}, {"best-4.pt": B}, True, ["best-3.pt is missing"]),
        ({"loss=0.31.pt": A}, {"loss=0.32.pt": B}, True, []),
        ({"1.pt": A, "2.pt": B}, {"1.pt": A}, False, ["there are 1 files like 1.pt instead of 2"]),
        ({"m.pt": A}, {"m.pt": B, "m-v1.pt": B}, True, ["2 files have tensors instead of 1, among them m-v1.pt"]),
        ({"rng_state_1.pth": LOG}, {"rng_state.pth": LOG}, True, []),
        ({"tfevents.1798488329.vm.71.0": LOG}, {"tfevents.1798488340.vm.112.0": LOG}, True, []),
    ],
)
def test_a_job_has_the_names_and_rows_of_the_reference_run(reference, job, exact, details):
    comparison = compare_with_reference(reference, job, 10, again=reference, exact=exact)
    assert [found.detail for found in comparison.differences] == details


@pytest.mark.parametrize(("warnings", "differences"), [([], 1), (["the earlier output is in /x/10-00-30"], 0)])
def test_a_second_folder_after_a_resume_is_a_difference_unless_the_job_names_it(warnings, differences):
    calm = {"10-00-00/m.pt": A}
    comparison = compare_resumed_files(calm, {"10-00-30/m.pt": B, "10-00-50/m.pt": A}, 10, warnings, calm)
    assert (len(comparison.differences), len(comparison.not_compared)) == (differences, 1 - differences)


def test_the_checkpoint_of_a_stop_is_no_second_folder():
    calm = {"step-10/m.pt": A}
    assert not compare_resumed_files(calm, calm | {"step-5/m.pt": B}, 10, [], calm).differences


@pytest.mark.parametrize(("name", "text"), [("card.md", "a\nb\nc\n"), ("history.json", '{"a": [1, 2], "b": [{}]}')])
def test_a_history_in_a_text_or_in_json_must_not_be_cut(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    calm = {name: written_files._content(tmp_path / name)}
    (found,) = compare_resumed_files(calm, {name: Content(entries=2)}, 10, [], calm).differences
    assert found.detail == f"{name} has 2 rows instead of 3"


WRITERS = {
    "m.ckpt": lambda path, tensor, note: torch.save([tensor, note], path),
    "m.safetensors": lambda path, tensor, note: save_file({"w": tensor}, path, {"note": note}),
    "m.npy": lambda path, tensor, note: np.save(path, tensor.numpy()),
    "m.npz": lambda path, tensor, note: np.savez(path, tensor.numpy()),
}


@pytest.mark.parametrize("name", WRITERS)
def test_a_summary_depends_only_on_the_tensors(tmp_path, name):
    def summary(value, note):
        WRITERS[name](path, torch.full((100,), value), note)
        return written_files._content(path)

    path = tmp_path / name
    assert summary(2.0, "now") != summary(1.0, "now") == (whole := summary(1.0, "a little later"))
    path.write_bytes(path.read_bytes()[:-30])
    assert written_files._content(path) != whole
