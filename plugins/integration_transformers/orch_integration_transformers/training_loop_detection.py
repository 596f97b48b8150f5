"""What the source of a script with its own loop for Accelerate shows: which loops can reach a backward pass.

A mistake here cannot give a wrong result silently. A backward pass outside a recognized training loop is refused, and
a loop that is wrongly taken for training gets whole batches, because no trial ever succeeds in it.
"""

import ast
import functools
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from inspect import CO_GENERATOR
from itertools import islice
from types import FrameType
from typing import TypeGuard

from orch_adapters import is_own_module, parsed, script_frames

Loop = ast.For | ast.While
MAIN_TEST = re.compile(r"main_process|process_index|is_main|rank\b", re.IGNORECASE)


@dataclass(frozen=True)
class Reader:
    """The location in the script's source that asks a loader for its next batch, with the loops around it."""

    loop: Loop | None  # the `for` loop over the batches, or the loop around a call of next()
    is_for: bool
    around: list[ast.For]  # the `for` loops whose bodies it is in

    @property
    def trains(self) -> bool:
        """Whether the loop can reach a backward pass."""
        return self.loop is not None and reaches_backward(self.loop)

    @property
    def always_trains(self) -> bool:
        """Whether the loop has a backward pass that no condition guards."""
        return self.is_for and self.loop is not None and any(map(_is_backward, _unconditional(self.loop.body)))

    @property
    def reads_one_iterator(self) -> bool:
        """Whether the loop gets its batches by calling `next()`, and all of its `next()` calls are written alike."""
        calls = (node for node in _reachable(self.loop) if isinstance(node, ast.Call)) if self.loop else ()
        return not self.is_for and len({ast.unparse(call) for call in calls if _name(call.func) == "next"}) == 1


def reader_of(frame: FrameType | None) -> Reader:
    """Find the script's loop that is asking a loader for a batch, by walking the call stack from `frame`."""
    loop: Loop | None = None
    is_for, around = False, []
    for caller in script_frames(frame):
        loops = [node for node in _loops(caller.f_code.co_filename) if _is_in(caller, node)]
        bodies = [node for node in loops if caller.f_lineno >= node.body[0].lineno]
        around += [node for node in bodies if isinstance(node, ast.For)]
        if loop is not None or caller.f_code.co_flags & CO_GENERATOR or caller.f_code.co_name == "__next__":
            continue
        if "next(iter(" in ast.unparse(call_at(caller) or ast.Pass()):  # the script only looks at a batch
            break
        header = [node for node in loops if isinstance(node, ast.For) and node not in bodies]
        loop, is_for = (header or bodies or [None])[-1], bool(header)
    return Reader(loop, is_for, around)


def loop_over_call(frame: FrameType) -> ast.For | None:
    """Return the `for` loop whose iterable expression contains the call that `frame` is making, or None."""
    call = call_at(frame)
    loops = (node for node in _loops(frame.f_code.co_filename) if isinstance(node, ast.For))
    return next((loop for loop in loops if call is not None and call in ast.walk(loop.iter)), None)


def call_at(frame: FrameType) -> ast.Call | None:
    position = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
    return _calls(frame.f_code.co_filename).get(position)


@functools.cache
def reaches_backward(loop: Loop) -> bool:
    """Return whether the loop's body, or a function of the script that it names, has a backward pass."""
    return any(map(_is_backward, _reachable(loop)))


def is_over_epochs(loop: ast.For) -> bool:
    """Return whether `loop` is an epoch loop: it contains a loop over data that reaches a backward pass."""
    inner = (node for node in _reachable(loop) if isinstance(node, ast.For))
    return any(reaches_backward(node) and not _is_over_range(node) for node in inner)


def names_in(loop: Loop) -> set[str]:
    """Return the variables and attributes that the loop and the functions that it calls mention."""
    return {name for node in _reachable(loop) if (name := _name(node))}


def is_for_main(frame: FrameType | None) -> bool:
    """Return whether the script is inside an `if accelerator.is_main_process:`."""
    callers = script_frames(frame)
    return any(one.f_lineno in lines for one in callers for lines in _main_only(one.f_code.co_filename))


def _is_guard(node: ast.AST) -> TypeGuard[ast.If]:
    return isinstance(node, ast.If) and MAIN_TEST.search(ast.unparse(node.test)) is not None


@functools.cache
def _main_only(path: str) -> list[range]:
    """Return the lines of a file that a test of the process's rank guards."""
    found = []
    for parent in ast.walk(parsed(path) or ast.Pass()):
        for guard in filter(_is_guard, ast.iter_child_nodes(parent)):
            leaves = isinstance(guard.body[-1], ast.Return | ast.Continue)  # `if not is_main_process: return`
            last = getattr(parent if leaves else guard.body[-1], "end_lineno", 0)
            found.append(range(guard.body[0].lineno, last + 1))
    return found


def _reachable(loop: Loop) -> Iterator[ast.AST]:
    """Yield the syntax nodes of the loop's body and, transitively, of the script's functions that it names."""
    functions, waiting = _functions(len(sys.modules)), [*loop.body]
    seen: set[str] = set()
    while waiting:
        for node in ast.walk(waiting.pop()):
            yield node
            if (name := _name(node)) and name not in seen and not _is_mode_switch(node):
                seen.add(name)
                waiting += functions.get(name, ())


@functools.lru_cache(maxsize=1)
def _functions(modules: int) -> dict[str, list[ast.stmt]]:
    """Return the bodies of the script's functions by name.

    `modules`, the number of imported modules, is only a cache key: a new import invalidates the result.
    """
    found: dict[str, list[ast.stmt]] = {}
    for name in filter(is_own_module, [*sys.modules]):
        for node in ast.walk(parsed(getattr(sys.modules[name], "__file__", None) or "") or ast.Pass()):
            if isinstance(node, ast.FunctionDef):
                found.setdefault(node.name, []).extend(node.body)
    return found


@functools.cache
def _loops(path: str) -> list[Loop]:
    """Return the loops of a file, outer ones first."""
    return [node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, Loop)]


@functools.cache
def _calls(path: str) -> dict[tuple[int | None, ...], ast.Call]:
    calls = (node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, ast.Call))
    return {(call.lineno, call.end_lineno, call.col_offset, call.end_col_offset): call for call in calls}


def _is_in(frame: FrameType, loop: Loop) -> bool:
    starts_inside = frame.f_code.co_name == "<module>" or loop.lineno > frame.f_code.co_firstlineno
    return starts_inside and loop.lineno <= frame.f_lineno <= (loop.body[-1].end_lineno or 0)


def _unconditional(body: Iterable[ast.stmt]) -> Iterator[ast.AST]:
    for statement in body:
        if isinstance(statement, ast.Expr):
            yield from ast.walk(statement)
        elif isinstance(statement, ast.With):
            yield from _unconditional(statement.body)
        elif any(isinstance(node, ast.Continue) for node in ast.walk(statement)):
            return


def _is_backward(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "backward"


def _is_mode_switch(node: ast.AST) -> bool:
    """Return whether `node` is a `.train` or `.eval` attribute, which is not taken for a script's function."""
    return isinstance(node, ast.Attribute) and node.attr in ("train", "eval")


def _is_over_range(loop: ast.For) -> bool:
    return any(isinstance(node, ast.Call) and _name(node.func) in ("range", "trange") for node in ast.walk(loop.iter))


def _name(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""
