"""The notebook for a free GPU is well-formed, and its commands and extras exist. The notebook is not executed."""

import json
import re
import shlex
import tomllib

from IPython.core.inputtransformer2 import TransformerManager

from orch_core.cli.main import orch
from tests.support.manual import TREE

NOTEBOOK = json.loads((TREE / "docs/gpu-test.ipynb").read_text())
CODE = "\n".join("".join(cell["source"]) for cell in NOTEBOOK["cells"] if cell["cell_type"] == "code")
#: The fields of each type of cell in version 4.5 of the format.
FIELDS = {
    "markdown": {"cell_type", "id", "metadata", "source"},
    "code": {"cell_type", "id", "metadata", "source", "execution_count", "outputs"},
}


def test_the_notebook_is_well_formed_and_shows_no_results() -> None:
    cells = NOTEBOOK["cells"]
    assert (NOTEBOOK["nbformat"], NOTEBOOK["nbformat_minor"]) == (4, 5)
    assert len({cell["id"] for cell in cells}) == len(cells)
    for cell in cells:
        assert {*cell} == FIELDS[cell["cell_type"]]
        assert not cell.get("outputs")
    compile(TransformerManager().transform_cell(CODE), "notebook", "exec")


def test_the_notebook_installs_the_plugins_of_all_parts_from_git() -> None:
    declared = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    [extras] = re.findall(r'%pip install "orch-core\[(.*)\] @ git\+URL"', CODE)
    installed = {name for extra in extras.split(",") for name in declared[extra]}
    assert {"orch-demo", "orch-integration-transformers", "orch-torchrun"} <= installed


def test_the_notebook_trains_and_shows_the_report() -> None:
    [(name, *arguments)] = map(shlex.split, re.findall(r"^!orch (.*)", CODE, re.MULTILINE))
    context = orch.make_context("orch", [name])
    options = orch.get_command(context, name).make_context(name, arguments, context).params
    assert options["train"]
    assert f"!cat {options['report']}" in CODE
