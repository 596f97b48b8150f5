"""The search for running totals among the arguments of ``run.sum`` and ``run.gather``.

A script in the style of DistributedDataParallel adds up its workers' totals. orch has merged those already, so they
must count only once.
"""

import ast
import functools
from types import CodeType

from orch_runtime.worker.user_code.syntax_trees import parsed
from orch_runtime.worker.variables.variable_liveness import running_call

COLLECTS = ("append", "extend", "update")


@functools.cache
def is_passing_total(code: CodeType, instruction: int) -> bool:
    """Return whether an argument of the call at the offset `instruction` is computed from a running total."""
    call = running_call(code, instruction)
    return call is not None and any(_names(argument) & _totals(code.co_filename) for argument in call.args)


def _totals(path: str) -> set[str]:
    """Return the names in the file `path` that are added to, and those of the variables and functions that use them."""
    totals: set[str] = set()
    uses: list[tuple[set[str], set[str]]] = []  # names, and the names from which they are computed
    for node in ast.walk(parsed(path) or ast.Pass()):
        match node:
            case ast.AugAssign(target):
                totals |= _last_name(target)
            case ast.Call(ast.Attribute(holder, method)) if method in COLLECTS:
                totals |= _last_name(holder)
            case ast.Assign(targets, value):
                uses.append(({name for target in targets for name in _last_name(target)}, _names(value)))
            case ast.FunctionDef(name):
                returns = (inner for inner in ast.walk(node) if isinstance(inner, ast.Return))
                uses.append(({name}, {used for statement in returns for used in _names(statement)}))
    while found := {name for names, sources in uses if sources & totals for name in names} - totals:
        totals |= found
    return totals


def _last_name(node: ast.AST) -> set[str]:
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return {name}
        case ast.Subscript(holder):
            return _last_name(holder)
        case ast.Tuple(items):
            return {name for item in items for name in _last_name(item)}
    return set()


def _names(node: ast.AST) -> set[str]:
    return {name for inner in ast.walk(node) for name in _last_name(inner)}
