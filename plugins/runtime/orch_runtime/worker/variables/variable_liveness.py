"""Liveness analysis of the script's source code, which finds the variables that are read after a given call.

The call is typically `backward()`. Variables that the script reads after it must be merged across shards.
"""

import ast
import functools
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from types import CodeType, FrameType
from typing import Any

from orch_runtime.worker.user_code.syntax_trees import parsed, scope_of

Access = tuple[Any, ...]  # a variable, then attribute names and constant keys: outputs.logits, batch["labels"]
Position = tuple[int, int]  # line and column

#: The results of :func:`read_later`, each with its code, so that no other object gets that id.
_later_reads: dict[tuple[int, int], tuple[frozenset[Access], CodeType]] = {}


def read_later(frame: FrameType, function: CodeType | None = None) -> frozenset[Access]:
    """Return the variables, attributes and items whose values `frame` may still read after its current call.

    The call is typically `backward()`, after which these values must be merged across shards. An overlooked variable
    would keep one shard's value, so the analysis is cautious. It includes variables that nested functions read, and
    those that an outer loop reads in its next iteration. If the code calls `locals()` or a similar function, it
    includes all variables.

    `frame` may be running code that was extracted from a function, such as a loop's body. In that case pass the
    original code object as `function`, so that its source is analysed.
    """
    code = frame.f_code
    key = id(code), frame.f_lasti  # hashing a code object takes as long as the script is
    if key not in _later_reads:
        at = _position(code, frame.f_lasti)
        _later_reads[key] = _read_after(function or code, at, at), code
    return _later_reads[key][0]


def read_after_loop(function: CodeType, loop: ast.For) -> frozenset[Access]:
    """Return what `function` may still read once `loop` has ended. See :func:`read_later`."""
    line, column = _end(loop)
    return _read_after(function, (line, column), (line, column + 1))  # the loop's last statement has run, too


@functools.cache
def _read_after(function: CodeType, at: Position, after: Position) -> frozenset[Access]:
    """Return what `function` may read past the position `after`, and in later iterations of the loops around `at`."""
    scope = scope_of(function)
    if scope is None:
        return frozenset((name,) for name in (*function.co_varnames, *function.co_cellvars))
    accesses = {*_reads(scope.body, after, set()), *_read_by_functions(scope), *_read_by_outer_loops(scope, at)}
    if any(_reads_by_name(node) and _end(node) > after for node in ast.walk(scope)):
        accesses |= {(name,) for name in _stored(scope)}
    return frozenset(accesses)


def read_around(scope: ast.AST, statement: ast.stmt) -> set[str]:
    """Return the variables whose values pass into `statement`, or from it to other code of its function `scope`."""
    end = _end(statement)
    repeated = (_reads([loop], (0, 0), set()) for loop in _loops_around(scope, end))
    later = _reads(getattr(scope, "body", ()), end, set())
    return {access[0] for access in chain(_reads([statement], (0, 0), set()), later, *repeated)}


@functools.cache
def unread_variables(code: CodeType, instruction: int) -> frozenset[str]:
    """Return the variables that `code` will certainly assign again before it reads them, such as the last batch.

    The code is at the offset `instruction`. A resumed script begins all loops around that position anew, so each of
    them counts from its start.
    """
    if (scope := scope_of(code)) is None:
        return frozenset()
    at = _position(code, instruction)
    loops = _loops_around(scope, at)
    header = loops[-1] if loops and isinstance(loops[-1], ast.For) and at <= _end(loops[-1].iter) else None
    later = _read_after(code, at, at) if header is None else read_after_loop(code, header)
    read = {*later, *_reads(loops[:1], (0, 0), set())}
    read.update(access for loop in loops[1:] for access in _reads([loop], (0, 0), set()))
    return frozenset(_stored(scope) - {access[0] for access in read})


@functools.cache
def globals_of_functions(path: str) -> frozenset[str]:
    """Return the global variables that the functions in the source file `path` may read or assign."""
    if (tree := parsed(path)) is None:
        return frozenset()
    declared = (name for node in ast.walk(tree) if isinstance(node, ast.Global) for name in node.names)
    return frozenset({*declared, *(access[0] for access in _read_by_functions(tree))})


def _position(code: CodeType, instruction: int) -> Position:
    _, line, _, column = next(islice(code.co_positions(), instruction // 2, None))
    return line or 0, column or 0


def _loops_around(scope: ast.AST, at: Position) -> list[ast.For | ast.While]:
    """Return the loops that contain the source position `at`, from the outermost on."""
    loops = (node for node in ast.walk(scope) if isinstance(node, ast.For | ast.While))
    return [loop for loop in loops if (loop.lineno, 0) < at <= _end(loop)]


@functools.cache
def read_before(code: CodeType, instruction: int) -> frozenset[str]:
    """Return the names of the variables to the left of the call at the offset `instruction`, in the same statement.

    For example, while `f` runs in ``len(y) * f(x)``, the result includes `y`. Python has usually read such variables
    already. So if orch assigns new values to them during the call, the statement still uses the old ones.
    """
    _, line, _, column = next(islice(code.co_positions(), instruction // 2, None))
    nodes = [*ast.walk(scope_of(code) or ast.Pass())]
    call = next((node for node in nodes if isinstance(node, ast.Call) and _end(node) == (line, column)), None)
    around = [node for node in nodes if call and isinstance(node, ast.stmt) and call in ast.walk(node)]
    if call is None or not around:
        return frozenset()
    statement = around[-1].value if isinstance(around[-1], ast.Assign) else around[-1]  # targets come after the value
    names = (node for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load))
    return frozenset(node.id for node in names if _end(node) <= (call.lineno, call.col_offset))


def _read_by_functions(scope: ast.AST) -> Iterator[Access]:
    """Yield the non-local variables that the functions defined inside `scope` read."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            local_names = _stored(node) | {child.arg for child in ast.walk(node) if isinstance(child, ast.arg)}
            declared = (child.names for child in ast.walk(node) if isinstance(child, ast.Global | ast.Nonlocal))
            yield from _loads(node, (0, 0), local_names.difference(*declared))
        else:
            yield from _read_by_functions(node)


def _read_by_outer_loops(scope: ast.AST, at: Position) -> Iterator[Access]:
    """Yield the variables that enclosing loops, such as the epoch loop, read in their next iteration.

    `at` is a source position in the innermost loop. A variable that the iteration assigns first is left out.
    """
    for loop in _loops_around(scope, at)[:-1]:
        test = [loop.test] if isinstance(loop, ast.While) else []
        yield from _reads([*test, *loop.body], (0, 0), set())


def _reads_by_name(node: ast.AST) -> bool:
    match node:
        case ast.Call(ast.Name("locals" | "globals" | "vars"), []) | ast.Call(ast.Name("eval" | "exec")):
            return True
    return False


def running_call(code: CodeType, instruction: int) -> ast.Call | None:
    """Return the call in the source that `code` makes at the offset `instruction`, or None if there is none."""
    end = _position(code, instruction)
    nodes = ast.walk(parsed(code.co_filename) or ast.Pass())
    return next((node for node in nodes if isinstance(node, ast.Call) and _end(node) == end), None)


@functools.cache
def passed_variables(code: CodeType, instruction: int, callee: CodeType) -> dict[str, str]:
    """Map the parameters of `callee` to the variables that `code` passes for them at the offset `instruction`.

    Parameters that `callee` reassigns, and arguments that are not plain variables, are left out.
    """
    call = running_call(code, instruction)
    if call is None or (function := scope_of(callee)) is None or any(isinstance(arg, ast.Starred) for arg in call.args):
        return {}
    parameters = [name for name in callee.co_varnames[: callee.co_argcount] if name != "self"]
    given = [
        *zip(parameters, call.args, strict=False),
        *((keyword.arg, keyword.value) for keyword in call.keywords if keyword.arg),
    ]
    return {name: arg.id for name, arg in given if isinstance(arg, ast.Name) and name not in _stored(function)}


def _reads(statements: Iterable[ast.AST], after: Position, assigned: set[str]) -> Iterator[Access]:
    """Yield the variables, attributes and items that `statements` read after the source position `after`.

    Only reads of values that existed at that position matter. `assigned` is the set of variables that have been
    overwritten since then, so reads of them are skipped. This function adds to that set whenever it passes an
    assignment that is certain to run.
    """
    for statement in statements:
        if _end(statement) < after:
            continue
        match statement:
            case ast.For(target, iterable, body, otherwise):
                yield from _loads(iterable, after, assigned)
                assigned |= _stored(target) if _end(iterable) > after else set()
                yield from _reads([*body, *otherwise], after, assigned)
            case ast.With(items, body):
                for item in items:
                    yield from _loads(item.context_expr, after, assigned)
                yield from _reads(body, after, assigned)
            case ast.If(test, body, otherwise) | ast.While(test, body, otherwise):
                yield from _loads(test, after, assigned)
                branches = {*assigned}, {*assigned}
                yield from _reads(body, after, branches[0])
                yield from _reads(otherwise, after, branches[1])
                assigned |= set.intersection(*branches)
            case ast.Try(body, handlers, otherwise, final):
                for block in (body, *(handler.body for handler in handlers), otherwise, final):
                    yield from _reads(block, after, {*assigned})
            case ast.Assign(targets):
                yield from _loads(statement, after, assigned)
                yield from (access for target in targets for access in _loads(target, (0, 0), assigned))
                assigned |= {name for target in targets for name in _stored(target)}
            case ast.FunctionDef(args=arguments):
                parameters = {node.arg for node in ast.walk(arguments) if isinstance(node, ast.arg)}
                yield from _reads(statement.body, after, assigned | parameters)
            case _:
                yield from _loads(statement, after, assigned)


def _loads(node: ast.AST, after: Position, assigned: set[str]) -> Iterator[Access]:
    if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        yield from _loads(ast.copy_location(ast.Name(node.target.id, ast.Load()), node.target), after, assigned)
    if isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        assigned = assigned | {name for generator in node.generators for name in _stored(generator.target)}
    if access := _access(node):
        if _end(node) > after and access[0] not in assigned:
            yield access
        return
    for child in ast.iter_child_nodes(node):
        yield from _loads(child, after, assigned)


def _access(node: ast.AST) -> Access:
    match node:
        case ast.Name(name, ast.Load()):
            return (name,)
        case ast.Attribute(value, key, ast.Load()) | ast.Subscript(value, ast.Constant(key), ast.Load()):
            return (*outer, key) if (outer := _access(value)) else ()
        case ast.Call(ast.Name("len"), [value], []):
            return (*outer, "__len__") if (outer := _access(value)) else ()
    return ()


def _stored(target: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(target) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def _end(node: ast.AST) -> Position:
    return getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)
