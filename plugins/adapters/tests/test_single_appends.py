"""Tests that a worker other than the main one discards the script's appends, and only those."""

import builtins
import io
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.utils.data import DataLoader

from orch_adapters.main_worker import single_appends

FORMS = {
    "open": "with open(path, 'a') as file: file.write('row')",
    "pathlib": "with path.open(mode='ab') as file: file.write(b'row')",
}


@pytest.fixture
def discarded(monkeypatch):
    for module in (builtins, io):
        monkeypatch.setattr(module, "open", module.open)  # so that the patch is undone
    paths = []
    single_appends.discard_while(lambda: True, paths.append)
    return paths


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("module", ["__main__", "orch_adapters.write_turns", "logging", "numpyro"])
def test_only_an_append_of_the_script_itself_is_discarded(tmp_path, discarded, module, form):
    path = tmp_path / "log"
    inner = {"__name__": module, "path": path}
    exec("exec(source, inner)", {"__name__": "__main__", "source": FORMS[form], "inner": inner})
    is_script = module == "__main__"
    assert (path.exists(), discarded) == (not is_script, [str(path)] * is_script)


def appender(path):
    """Return a function of the script that appends to `path` and syncs the file."""
    names = {"__name__": "__main__", "path": path, "os": os}
    exec("def append(_=None):\n with open(path, 'a') as file: file.write('row'); file.flush(); os.fsync(file)", names)
    return names["append"]


def test_a_script_may_sync_a_file_whose_rows_are_discarded(tmp_path, discarded):
    appender(path := tmp_path / "log")()
    assert (path.exists(), discarded) == (False, [str(path)])


def test_the_rows_of_a_data_loader_and_of_another_thread_are_kept(tmp_path, discarded):
    append = appender(path := tmp_path / "log")
    list(DataLoader(range(2), collate_fn=append))
    with ThreadPoolExecutor() as pool:
        pool.submit(append).result()
    assert (path.read_text(), discarded) == ("row" * 3, [])


@pytest.mark.parametrize("earlier", ["header\n", None])
def test_a_script_that_also_reads_its_log_sees_the_earlier_rows_and_adds_none(tmp_path, discarded, earlier):
    path = tmp_path / "log"
    if earlier:
        path.write_text(earlier)
    names = {"__name__": "__main__", "path": path}
    exec("with open(path, 'a+') as file: file.write('row'); file.seek(0); seen = file.read()", names)
    assert names["seen"] == f"{earlier or ''}row"
    assert (path.read_text() if path.exists() else None, discarded) == (earlier, [str(path)])
