"""Tests that a worker other than the main one discards the script's appends, and only those."""

import builtins
import io

import pytest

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
@pytest.mark.parametrize("module", ["__main__", "orch_adapters.write_turns", "logging"])
def test_only_an_append_of_the_script_itself_is_discarded(tmp_path, discarded, module, form):
    path = tmp_path / "log"
    inner = {"__name__": module, "path": path}
    exec("exec(source, inner)", {"__name__": "__main__", "source": FORMS[form], "inner": inner})
    is_script = module == "__main__"
    assert (path.exists(), discarded) == (not is_script, [str(path)] * is_script)
