"""A search of the source for the variables that code of the main worker alone changes, such as the best score.

The other workers lack their values, so a new main worker must get them from a checkpoint. A wrong guess only repeats
some steps.
"""

import ast
from collections.abc import Iterable, Iterator

from orch_runtime.worker.user_code.main_sites import Function, Site, name_of, own_files, statements
from orch_runtime.worker.user_code.syntax_trees import parsed
from orch_runtime.worker.variables.variable_liveness import read_around

GROWING = frozenset({"append", "appendleft", "extend", "insert", "add", "setdefault"})  # methods of collections
HEAPS = frozenset({"heappush", "heappushpop", "heapreplace"})
CLOCKS = frozenset({"time", "perf_counter", "monotonic", "now"})
OBJECT_CALL = "__call__"


def changed_in(sites: Iterable[Site]) -> list[str]:
    """Return the variables, and the calls of stateful functions, through which `sites` keep values for later."""
    functions = [node for file in own_files() for node, _ in statements(parsed(file) or ast.Pass())]
    defined = {node.name for node in functions if isinstance(node, Function | ast.ClassDef)}
    stateful = {node.name for node in functions if isinstance(node, Function) and _keeps_state(node)}
    names: set[str] = set()
    for site in sites:
        if (found := _test_of(site)) is None:
            continue
        test, scope = found
        lasting = read_around(scope, test) | _declared(scope)
        names |= lasting.intersection(_changed(test))
        for call in (node.func for node in ast.walk(test) if isinstance(node, ast.Call)):
            may_be_object = isinstance(call, ast.Name) and call.id in lasting - defined
            is_stateful = name_of(call) in stateful or (may_be_object and OBJECT_CALL in stateful)
            names.update([f"{ast.unparse(call)}()"] if is_stateful else [])
    return sorted(names)


def _test_of(site: Site) -> tuple[ast.If, ast.AST] | None:
    """Return the `if` statement of `site` with the function or module around it, or None for any other statement."""
    tree = parsed(site.file) or ast.Pass()
    for node, outer in statements(tree):
        if isinstance(node, ast.If) and node.lineno == site.lines.start:
            scope = next((ancestor for ancestor in reversed(outer) if isinstance(ancestor, Function)), tree)
            return site.statement if isinstance(site.statement, ast.If) else node, scope
    return None


def _changed(code: ast.AST) -> Iterator[str]:
    """Yield the variables that `code` assigns, and those whose attributes, items or elements it changes.

    Timestamps are left out, because any worker's will do.
    """
    clocks = {*CLOCKS}
    for node in ast.walk(code):
        targets: list[ast.expr] = []
        match node:
            case ast.Assign([target], ast.Call(value, []) | (ast.Name() as value)) if name_of(value) in clocks:
                clocks.add(name_of(target))
            case ast.Assign():
                targets = [element for target in node.targets for element in getattr(target, "elts", [target])]
            case ast.AugAssign(target) | ast.AnnAssign(target) | ast.NamedExpr(target):
                targets = [target]
            case ast.Call(ast.Attribute(owner, method)) if method in GROWING:
                targets = [owner]
            case ast.Call(function, [heap, *_]) if name_of(function) in HEAPS:
                targets = [heap]
        yield from map(_root, targets)


def _root(target: ast.expr) -> str:
    while isinstance(target, ast.Attribute | ast.Subscript | ast.Starred):
        target = target.value
    return target.id if isinstance(target, ast.Name) else ""


def _declared(scope: ast.AST) -> set[str]:
    """Return the variables that a function declares as global or nonlocal."""
    nodes = ast.walk(scope) if isinstance(scope, Function) else ()
    return {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}


def _keeps_state(function: Function) -> bool:
    """Return whether `function` changes its own object, or a variable of the code around it."""
    return function.name != "__init__" and not {"self", *_declared(function)}.isdisjoint(_changed(function))
