"""The core stays small, and ARCHITECTURE.md describes the code as it is."""

import ast
import re
from pathlib import Path

TREE = Path(__file__).parents[1]
PAGE = (TREE / "ARCHITECTURE.md").read_text()
RUNTIME = TREE / "plugins/runtime/orch_runtime"
PLUGINS = sorted(file.parent.name for file in TREE.glob("plugins/*/pyproject.toml"))


def statements_in(package):
    """Count a package's statements. Docstrings are left out, so that a limit never discourages an explanation."""
    nodes = (node for file in package.rglob("*.py") for node in ast.walk(ast.parse(file.read_bytes())))
    statements = (node for node in nodes if isinstance(node, ast.stmt))
    return sum(not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant)) for one in statements)


def test_the_core_stays_small():
    assert statements_in(TREE / "orch_core") <= 3400


def test_the_core_has_at_most_7000_lines():
    assert sum(len(file.read_text().splitlines()) for file in (TREE / "orch_core").rglob("*.py")) <= 7000


def test_the_picture_names_every_distribution():
    assert {*PLUGINS} - {*re.findall(r"\w+", PAGE.split("```")[1])} == set()


def test_every_path_exists():
    paths = set(re.findall(r"`((?:[a-z_]+/)+[\w.-]+)`", PAGE)) - {"pages/charts.py"}
    assert len(paths) > 50
    assert [path for path in sorted(paths) if not (RUNTIME / path).exists() and not (TREE / path).exists()] == []
