"""Print the oldest allowed version of each dependency as `name==version` lines, for `make compat-oldest-dependencies`.

    oldest.py [--but NAME]... PYPROJECT...

The examples' dependencies are included, and development dependencies are not.
"""

import argparse
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"


def oldest(pyprojects: list[Path]) -> dict[str, Version]:
    """Return the highest lower bound that the projects declare for each third-party dependency."""
    found: dict[str, Version] = {}
    for pyproject in pyprojects:
        project = tomllib.loads(pyproject.read_text())["project"]
        listed = [*project.get("dependencies", []), *project.get("optional-dependencies", {}).get("examples", [])]
        for needed in map(Requirement, listed):
            least = [Version(spec.version) for spec in needed.specifier if spec.operator in (">=", "==")]
            if not least:
                raise SystemExit(f"{pyproject}: {needed.name} has no oldest version")
            found[needed.name] = max([*least, found.get(needed.name, Version("0"))])
    return {name: version for name, version in sorted(found.items()) if not name.startswith("orch-")}


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--but", action="append", default=[], help="take the version of constraints.txt")
    parser.add_argument("pyprojects", type=Path, nargs="+")
    given = parser.parse_args()
    developed_with = dict(line.split("==") for line in CONSTRAINTS.read_text().split() if "==" in line)
    for name, version in oldest(given.pyprojects).items():
        print(f"{name}=={developed_with[name] if name in given.but else version}")
