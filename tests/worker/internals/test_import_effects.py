"""Tests of which imports the fork server leaves to the workers."""

import pytest

from orch_runtime.worker.internals import import_effects, seed_calls


@pytest.mark.parametrize(
    ("code", "reasons"),
    [
        ("os.getenv('HOME'), os.environ.copy(), random.random(), numpy.random.rand(), torch.rand(1)", []),
        ("os.getenv('RANK')", ["library reads RANK"]),
        ("'LOCAL_RANK' in os.environ", ["library reads LOCAL_RANK"]),
        ("os.chdir('..')", ["an import sets the working directory"]),
        ("random.seed(91)", ["an import sets Python's seed"]),
        ("numpy.random.seed(91)", ["an import sets NumPy's seed"]),
        ("torch.manual_seed(torch.initial_seed() ^ 1)", ["an import sets torch's seed"]),
    ],
)
def test_an_import_is_flagged_as_unsafe_to_preload_if_its_side_effects_would_differ_in_a_forked_worker(
    code, reasons, monkeypatch, tmp_path
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(seed_calls, "_listener", None)  # an earlier test's run would pass the seed on to torch
    for name in import_effects.VARIABLES:
        monkeypatch.delenv(name, raising=False)
    found = []
    with import_effects.checked(found.append):
        exec(f"import os, random, numpy, torch\n{code}", {"__name__": "library"})
    assert found == reasons
