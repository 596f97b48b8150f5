"""The habits in the source of a hand-written loop that keep its batches whole.

The source can only suggest a habit. A wrong guess costs speed, and a missed habit is caught while the loop runs.
"""

import ast
from collections.abc import Iterable, Iterator, Set

from orch_runtime.api.training import Body


def data_dependent_exit(body: Body) -> int | None:
    """Return the line of a `continue` or `break` before the backward pass whose condition depends on the samples.

    Each shard would decide on its own, whereas one process skips the whole batch or nothing.
    """
    from_samples = body.targets - body.counters
    for statement in _in_order(body.first_part):
        match statement:
            case ast.If(test=test) if _names(test) & from_samples:
                exits = (node for node in _in_order([statement]) if isinstance(node, ast.Continue | ast.Break))
                if (first := next(exits, None)) is not None and first.lineno < _backward_line(body):
                    return first.lineno
            case ast.Assign() | ast.AnnAssign() | ast.AugAssign() if _names(statement) & from_samples:
                from_samples |= _assigned([statement])
    return None


def iterators_read_in(statements: Iterable[ast.stmt]) -> set[str]:
    """Return the variables that `statements` give to `next()`."""
    calls = (node for statement in statements for node in ast.walk(statement) if isinstance(node, ast.Call))
    return {name for call in calls if _is_next(call) for name in _names(call.args[0])}


def assigned_in_loops(body: Body) -> set[str]:
    """Return the variables that any loop in the function of `body` assigns."""
    return _assigned(node for node in ast.walk(body.scope) if isinstance(node, ast.For | ast.While))


def _is_next(call: ast.Call) -> bool:
    match call:
        case ast.Call(func=ast.Name("next"), args=[ast.Name(), *_]):
            return True
    return False


def _in_order(statements: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield `statements` and those inside them, but for inner loops and functions, whose exits are their own."""
    for statement in statements:
        if not isinstance(statement, ast.For | ast.While | ast.FunctionDef | ast.ClassDef | ast.expr):
            yield statement
            yield from _in_order(ast.iter_child_nodes(statement))


def _backward_line(body: Body) -> int:
    nodes = (node for statement in body.first_part for node in ast.walk(statement))
    lines = (node.lineno for node in nodes if isinstance(node, ast.Attribute) and node.attr == "backward")
    return min(lines, default=body.lines.stop)


def _names(node: ast.AST) -> Set[str]:
    return {name.id for name in ast.walk(node) if isinstance(name, ast.Name)}


def _assigned(nodes: Iterable[ast.AST]) -> set[str]:
    names = (name for node in nodes for name in ast.walk(node) if isinstance(name, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, ast.Store)}
