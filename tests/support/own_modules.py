"""Importing this module keeps jobs in the test process from taking all collected test modules for their script's.

orch would search hundreds of them for state, and a resume would reset their globals.
"""

from orch_runtime.worker.variables import indirect_state

_is_of_project = indirect_state._is_of_project


def _is_of_script(module: str) -> bool:
    is_test = "tests" in module.split(".") or module.startswith(("test_", "conftest"))
    return not is_test and _is_of_project(module)


indirect_state._is_of_project = _is_of_script
