"""The runtime's interface names each thing that it offers. A whole module would expose all that the module contains."""

import ast
from pathlib import Path

import pytest

RUNTIME = Path(__file__).parents[1] / "plugins/runtime"
FILES = sorted((RUNTIME / "orch_runtime/api").glob("*.py"))


def exported_modules(source):
    """Return the runtime's modules that `source` imports whole without using them itself."""
    nodes, imported = [*ast.walk(ast.parse(source))], {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {f"{package}{one.name}".removesuffix(".*"): one.asname or one.name for one in node.names}
    used = {node.value.id for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)}
    return [name for name, local in imported.items() if is_module(name) and local not in used]


def is_module(name):
    path = RUNTIME.joinpath(*name.split("."))
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


def test_the_runtime_api_exports_no_whole_module():
    found = {file.stem: exported_modules(file.read_text()) for file in FILES}
    assert "jobs" in found
    assert {name: modules for name, modules in found.items() if modules} == {}


@pytest.mark.parametrize(
    "source",
    [
        "from orch_runtime.agent import folder",
        "from orch_runtime.agent import folder as job_folder",
        "from orch_runtime import agent",
        "from orch_runtime.agent.folder import *",
        "import orch_runtime.agent.folder as folder",
        "from orch_runtime.agent import folder as _folder\nfolder = _folder",
    ],
)
def test_the_source_check_detects_every_way_to_export_a_whole_module(source):
    assert len(exported_modules(source)) == 1
