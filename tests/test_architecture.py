"""The core stays small, and ARCHITECTURE.md describes the code as it is."""

import re
from pathlib import Path

import pytest

TREE = Path(__file__).parents[1]
PAGE = (TREE / "ARCHITECTURE.md").read_text()
RUNTIME = TREE / "plugins/runtime/orch_runtime"
PACKAGES = {"orch_core": TREE / "orch_core"} | {
    file.parent.name: file.parent / f"orch_{file.parent.name}" for file in TREE.glob("plugins/*/pyproject.toml")
}


def lines_of(package):
    return sum(len(file.read_text().splitlines()) for file in package.rglob("*.py"))


def test_the_core_has_at_most_7000_lines():
    assert lines_of(TREE / "orch_core") <= 7000


@pytest.mark.parametrize("name", sorted(PACKAGES))
def test_the_picture_has_the_approximate_size_of_every_distribution(name):
    picture = PAGE.split("```")[1]
    [size] = re.findall(rf"\b{name} (\d[\d,]*\d)", picture)
    assert int(size.replace(",", "")) == pytest.approx(lines_of(PACKAGES[name]), rel=0.2)


def test_every_path_exists():
    paths = set(re.findall(r"`((?:[a-z_]+/)+[\w.-]+)`", PAGE)) - {"pages/charts.py"}
    assert len(paths) > 50
    assert [path for path in sorted(paths) if not (RUNTIME / path).exists() and not (TREE / path).exists()] == []
