"""Guesses about a script's reason to iterate over a loader, from the source of the statement that does it.

A guess may be wrong, so the caller must end the job if the script trains on batches that were meant for reading.
"""

import ast
import dis
import functools
import linecache
from collections.abc import Iterator, Sequence
from types import CodeType, FrameType

from orch_runtime.worker.internals.loop_body import frames_to_loop

_WITHOUT_GRADIENTS = ("no_grad", "inference_mode")
#: The parts of a condition that can be evaluated without calling the script's functions.
_SIMPLE = (ast.Name, ast.Attribute, ast.Constant, ast.Compare, ast.BoolOp, ast.UnaryOp, ast.Tuple, ast.List)


def calls_iter(frame: FrameType) -> bool:
    """Return whether `frame` is executing a call of the built-in `iter`."""
    return "iter" in frame.f_code.co_names and _calls_iter(frame.f_code, frame.f_lasti)


def skips_backward(frame: FrameType) -> bool:
    """Return whether the `for` loop that `frame` is starting will run without a backward pass.

    That is so if the body's `backward()` is under a condition that is false for the whole loop, as `if is_training:`
    may be. It is also so if the body turns gradients off, and has no other backward pass.
    """
    frame = frames_to_loop(frame)[-1]
    if (loop := _loop_at(frame.f_code, frame.f_lineno)) is None:
        return False
    reached = [*_reached(loop.body, loop, frame)]
    if any(map(_is_backward, reached)):
        return False
    return any(map(_is_backward, ast.walk(loop))) or any(_turns_gradients_off(node, loop, frame) for node in reached)


def _reached(nodes: Sequence[ast.AST], loop: ast.For, frame: FrameType) -> Iterator[ast.AST]:
    """Yield `nodes` and their descendants, without the branches that no iteration of `loop` takes."""
    for node in nodes:
        yield node
        if isinstance(node, ast.If) and (is_true := _truth(node.test, loop, frame)) is not None:
            yield from _reached(node.body if is_true else node.orelse, loop, frame)
        else:
            yield from _reached([*ast.iter_child_nodes(node)], loop, frame)


def _is_backward(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "backward"


def _turns_gradients_off(node: ast.AST, loop: ast.For, frame: FrameType) -> bool:
    match node:
        case ast.Call(ast.Attribute(_, name) | ast.Name(name), arguments, keywords):
            modes = [*arguments, *(keyword.value for keyword in keywords)]
            if name in _WITHOUT_GRADIENTS:
                return not modes or _truth(modes[0], loop, frame) is True
            return name == "set_grad_enabled" and bool(modes) and _truth(modes[0], loop, frame) is False
    return False


def _truth(condition: ast.expr, loop: ast.For, frame: FrameType) -> bool | None:
    """Return the truth value of `condition` in `frame`, or None if it is not simple or `loop` assigns a part of it."""
    parts = [node for node in ast.walk(condition) if isinstance(node, ast.expr)]
    assigned = {ast.unparse(node) for node in ast.walk(loop) if isinstance(getattr(node, "ctx", None), ast.Store)}
    if not all(isinstance(part, _SIMPLE) and ast.unparse(part) not in assigned for part in parts):
        return None
    try:
        return bool(eval(ast.unparse(condition), frame.f_globals, frame.f_locals))  # the script's own code
    except Exception:  # noqa: BLE001 - the script may never evaluate it
        return None


@functools.lru_cache(maxsize=64)
def _calls_iter(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at `offset` is a call whose text begins with the name `iter`."""
    starts = {
        instruction.offset: (instruction, place.lineno, place.col_offset)
        for instruction in dis.get_instructions(code)
        if (place := instruction.positions) is not None
    }
    call, *start = starts[offset]
    return call.opname == "CALL" and any(each.argval == "iter" and at == start for each, *at in starts.values())


@functools.lru_cache(maxsize=64)
def _loop_at(code: CodeType, line: int) -> ast.For | None:
    """Return the `for` statement whose header includes `line` of the file that `code` comes from, or None."""
    try:
        tree = ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError, ValueError:
        return None
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    return next((loop for loop in loops if loop.lineno <= line <= (loop.iter.end_lineno or 0)), None)
