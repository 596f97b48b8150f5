"""The figures for sharded workers on GPU hosts in the docs are those that the routes give."""

import runpy
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_table_in_the_docs_is_the_calculated_one(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    try:
        table = runpy.run_path(str(ROOT / "benchmarks" / "sharded_calculated.py"))["table"]()
    finally:
        for name in [name for name in sys.modules if name.startswith("scale_")]:
            del sys.modules[name]
    assert table in (ROOT / "docs" / "reference" / "sharded-models.md").read_text()
