"""The choice of libraries that a template imports once for all processes of a script (see :mod:`tests.support.warm`).

Importing transformers or Lightning takes twice as long as importing torch, and longer than most tests train.
"""

from __future__ import annotations

import ast
import contextlib
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the templates import this module
    import pytest

VARIABLE = "TEST_PRELOADS"  # further modules, which the script imports later
#: The modules for each library. The first entry that a script imports decides, so that there are few templates.
LIBRARIES = {
    "lightning": ("lightning", "orch_adapters"),
    "transformers": ("transformers.trainer", "transformers.models.llama.modeling_llama", "orch_adapters"),
    "accelerate": ("accelerate", "orch_adapters"),
    "sklearn": ("sklearn.datasets", "sklearn.model_selection"),
}
#: The prefixes of the variables that libraries read when they are imported.
READ_AT_IMPORT = ("HF_", "DS_", "TRANSFORMERS_", "WANDB_", "MLFLOW_", "DO_NOT_TRACK", "PYTHONPATH")


def modules_for(command: Sequence[str], folder: str, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return the modules to preload for the scripts that a command names."""
    is_late = "ORCH_COLD_START" in environment  # the test is about workers that import the framework themselves
    scripts = [] if is_late else [Path(folder, word) for word in command if word.endswith(".py")]
    imported = {name for script in scripts for name in _first_imports(script)}
    modules = next((modules for library, modules in LIBRARIES.items() if library in imported), ())
    return tuple(dict.fromkeys((*modules, *environment.get(VARIABLE, "").split())))


def use(monkeypatch: pytest.MonkeyPatch, library: str) -> None:
    """Preload a library for the scripts of a test, which import it only after other statements."""
    monkeypatch.setenv(VARIABLE, " ".join(LIBRARIES[library]))


def _first_imports(script: Path) -> set[str]:
    """Return the packages that a script imports before it does anything else."""
    packages = set()
    with contextlib.suppress(OSError, SyntaxError, ValueError):  # the process will report it
        module = ast.parse(script.read_bytes())
        statements = module.body[ast.get_docstring(module) is not None :]
        for statement in itertools.takewhile(lambda one: isinstance(one, ast.Import | ast.ImportFrom), statements):
            packages.add(ast.unparse(statement).split()[1].partition(".")[0])
    return packages
