"""Fail if `orch_runtime.api` exports a name that nobody uses, or if a distribution reaches behind it.

import-linter checks which modules are imported. It sees neither the names in them nor private attributes.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

API = "orch_runtime.api"
#: A run's private sessions, and the private attributes of any session.
BEHIND = re.compile(r"(?!self\.\w+$).*\._(adapter_)?session|.*session(\(.*\))?\._[a-z]\w*")


def problems(plugins: Path) -> Iterator[str]:
    """Yield a message for each violation in the packages of the folder `plugins`."""
    runtime = plugins / "runtime"
    used = set[str]()
    for path in sorted(plugins.glob("*/orch_*/**/*.py")):
        for node in () if path.is_relative_to(runtime) else ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.ImportFrom):
                used |= {f"{node.module}.{alias.name}".removeprefix(f"{API}.") for alias in node.names}
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                used.add(f"{node.value.id}.{node.attr}")
            if isinstance(node, ast.Attribute) and node.attr[0] == "_" and BEHIND.fullmatch(text := ast.unparse(node)):
                yield f"{path}:{node.lineno}: {text} is private: use or extend AdapterSession"
    for path in sorted(runtime.joinpath(*API.split(".")).glob("*.py")):
        for name in sorted(_exports(path)):
            if f"{path.stem}.{name}" not in used:
                yield f"{path}: no distribution uses {name}: remove it"


def _exports(path: Path) -> set[str]:
    """Return the names that a module imports without using them."""
    tree = ast.parse(path.read_bytes())
    imports = [node for node in tree.body if isinstance(node, ast.ImportFrom) and node.module != "__future__"]
    imported = {one.asname or one.name for node in imports for one in node.names}
    return imported - {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


if __name__ == "__main__":
    sys.exit("\n".join(problems(Path(__file__).parents[1] / "plugins")) or None)
