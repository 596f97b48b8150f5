"""Fixtures for the tests of `launch`: a working directory for jobs, and a stand-in for a notebook."""

import ast
import linecache
import secrets
import sys
import textwrap
from types import ModuleType

import pytest

from orch_testing.live import MARKER, kill_marked, marked
from orch_testing.polling import wait_until


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working directory that is first on `sys.path`. The test's jobs must have ended when the test ends."""
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.delenv("ORCH_HOME", raising=False)
    monkeypatch.setenv(MARKER, marker := secrets.token_hex(8))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(sys, "path", [str(folder), *(path for path in sys.path if not path.endswith("/tests"))])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield folder
    for name, module in [*sys.modules.items()]:
        if type(module) is ModuleType and str(vars(module).get("__file__")).startswith(str(folder)):
            del sys.modules[name]
    try:
        wait_until(lambda: not marked(marker), "the end of the jobs' processes")
    finally:
        kill_marked(marker)


@pytest.fixture
def cell(project, monkeypatch):
    """A function that runs a cell in a new ``__main__`` as IPython does, and returns the variables of that module."""
    main, names = ModuleType("__main__"), []
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.delitem(sys.modules, "__mp_main__", raising=False)

    def run(text, flags=0):
        text = textwrap.dedent(text).lstrip("\n")
        names.append(name := f"<cell {secrets.token_hex(4)}>")
        linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
        for statement in ast.parse(text).body:
            exec(compile(ast.Module([statement], []), name, "exec", flags, dont_inherit=True), vars(main))
        return vars(main)

    yield run
    for name in names:
        linecache.cache.pop(name, None)
