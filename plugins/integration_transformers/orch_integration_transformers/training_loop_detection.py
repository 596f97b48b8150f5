"""Static analysis of an Accelerate script that finds its training loops: those that can reach a backward pass.

These are guesses, because calls are followed by name. Each is checked while the job runs:

* A backward pass outside a recognized training loop is refused. A loop that is wrongly taken for training gets whole
  batches, because no trial ever succeeds in it.
* The first request for a batch corrects a loop that was wrongly taken for the loop over epochs. An iterator that is
  read in two of the job's epochs is refused.
* If code runs only on the main worker and was taken for code of all, the workers' cursors differ, and the job fails.
"""

import ast
import functools
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from inspect import CO_GENERATOR
from itertools import islice
from types import CodeType, FrameType
from typing import TypeGuard

from orch_adapters import is_behind_own_test, is_own_module, parsed, script_frames

Loop = ast.For | ast.While
_DEFINITIONS = ast.FunctionDef | ast.ClassDef
MAIN_TEST = re.compile(r"main_process|process_index|is_main|rank\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Running:
    """A loop, and the frame that runs it."""

    frame: FrameType
    loop: Loop

    @property
    def name(self) -> str:
        """A name for the loop that is the same on all workers, and after most edits of the script."""
        code = self.frame.f_code
        return f"{code.co_name} {_label(code.co_filename, code.co_firstlineno, self.loop)}"

    def encloses(self, frame: FrameType) -> bool:
        """Return whether `frame` runs inside this loop."""
        return _is_in(self.frame, self.loop) and self.frame in script_frames(frame)


@dataclass(frozen=True)
class Reader:
    """The location in the script's source that asks a loader for its next batch, with the loops around it."""

    loop: Loop | None  # the `for` loop over the batches, or the loop around a call of next()
    is_for: bool
    around: list[ast.For]  # the `for` loops whose bodies it is in
    running: list[Running]  # all loops that it is in, except those of iterators; outermost first

    @property
    def trains(self) -> bool:
        """Whether the loop can reach a backward pass."""
        return self.loop is not None and reaches_backward(self.loop)

    @property
    def always_trains(self) -> bool:
        """Whether the loop has a backward pass that no condition guards."""
        return self.is_for and self.loop is not None and _always_trains(self.loop)


def reader_of(frame: FrameType | None) -> Reader:
    """Find the script's loop that is asking a loader for a batch, by walking the call stack from `frame`."""
    loop: Loop | None = None
    is_for = False
    around = []
    running = list[Running]()
    for caller in script_frames(frame):
        code = caller.f_code
        loops = [node for node in loops_of(code.co_filename) if _is_in(caller, node)]
        bodies = [node for node in loops if caller.f_lineno >= node.body[0].lineno]
        around += [node for node in bodies if isinstance(node, ast.For)]
        if loop is None and _is_iterator(code):
            continue
        running[:0] = [Running(caller, node) for node in loops]
        if loop is not None:
            continue
        if _peeks(code.co_filename, code, caller.f_lasti):
            break
        header = [node for node in loops if isinstance(node, ast.For) and node not in bodies]
        loop = (header or bodies or [None])[-1]
        is_for = bool(header)
    return Reader(loop, is_for, around, running)


def place_of(frame: FrameType) -> tuple[tuple[str, int], ...]:
    """Return the files and lines of the script that lead to `frame`, without those of iterators."""
    return tuple(
        (caller.f_code.co_filename, caller.f_lineno)
        for caller in script_frames(frame)
        if not _is_iterator(caller.f_code)
    )


def loop_beginning_at(frame: FrameType) -> ast.For | None:
    """Return the `for` loop whose iterator `frame` is creating, or None."""
    return _loop_beginning_at(frame.f_code.co_filename, frame.f_code, frame.f_lasti)


@functools.cache
def _loop_beginning_at(path: str, code: CodeType, instruction: int) -> ast.For | None:
    position = _position(code, instruction)
    for loop in loops_of(path):
        if isinstance(loop, ast.For) and position in (_span(loop), *map(_span, _wrapped(loop.iter))):
            return loop
    return None


def _wrapped(node: ast.expr) -> Iterator[ast.expr]:
    """Yield an iterable's expression and the expressions that it may wrap, such as `x` in ``tqdm(enumerate(x))``."""
    yield node
    parts: list[ast.expr] = []
    match node:
        case ast.Call(_, arguments, keywords):
            parts = [*arguments, *(keyword.value for keyword in keywords if keyword.arg == "iterable")]
        case ast.NamedExpr(_, value):
            parts = [value]
        case ast.IfExp(_, body, otherwise):
            parts = [body, otherwise]
    for part in parts:
        yield from _wrapped(part)


@functools.cache
def _peeks(path: str, code: CodeType, instruction: int) -> bool:
    """Return whether an instruction only looks at a loader's first batch."""
    return "next(iter(" in ast.unparse(_calls(path).get(_position(code, instruction)) or ast.Pass())


@functools.cache
def reaches_backward(loop: Loop) -> bool:
    """Return whether the loop's body, or a function of the script that it names, has a backward pass."""
    return any(map(_is_backward, _reachable(loop.body)))


def training_statements(loop: Loop) -> list[ast.stmt]:
    """Return the statements of the loop's body that reach a backward pass, apart from those under a condition."""
    unconditional = (line for line in loop.body if not isinstance(line, ast.If))
    return [line for line in unconditional if any(map(_is_backward, _reachable([line])))]


@functools.cache
def is_over_epochs(loop: Loop) -> bool:
    """Return whether `loop` is an epoch loop: it contains a loop over data that reaches a backward pass."""
    inner = (node for node in _reachable(loop.body) if isinstance(node, ast.For))
    return any(reaches_backward(node) and not _is_over_range(node) for node in inner)


def training_while_loops(path: str) -> list[Loop]:
    return [loop for loop in loops_of(path) if isinstance(loop, ast.While) and reaches_backward(loop)]


def trains_after(running: Running) -> bool:
    """Return whether another loop that may train follows this one in its block."""
    return _trains_after(running.frame.f_code.co_filename, running.loop)


@functools.cache
def _trains_after(path: str, loop: Loop) -> bool:
    later = (node for statement in following(path, loop) for node in ast.walk(statement) if isinstance(node, Loop))
    return any(_always_trains(later_loop) or {"next", "backward"} <= names_in(later_loop) for later_loop in later)


def lines_after_training(running: Running) -> set[tuple[str, int]]:
    """Return the files and lines that the script may run next after this loop, or none if it may train again."""
    lines = set[tuple[str, int]]()
    for frame in script_frames(running.frame):
        path = frame.f_code.co_filename
        last = running.loop.end_lineno if frame is running.frame else frame.f_lineno
        later = {line for _, _, line in frame.f_code.co_lines() if line and last and line > last}
        statements = (node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, ast.stmt))
        run_later = [node for node in statements if node.lineno in later and not isinstance(node, _DEFINITIONS)]
        if any(map(_is_backward, _reachable(run_later))):
            return set()
        lines |= {(path, line) for line in later}
    return lines


def following(path: str, loop: Loop) -> list[ast.stmt]:
    """Return the statements after a loop in its block."""
    blocks = (block for node in ast.walk(parsed(path) or loop) for _, block in ast.iter_fields(node))
    return next((block[block.index(loop) + 1 :] for block in blocks if isinstance(block, list) and loop in block), [])


@functools.cache
def names_in(loop: Loop) -> set[str]:
    """Return the variables and attributes that the loop and the functions that it calls mention."""
    return {name for node in _reachable(loop.body) if (name := _name(node))}


def is_for_main(frame: FrameType | None) -> bool:
    """Return whether the script is inside an `if accelerator.is_main_process:`, or a test of its own like it."""
    callers = script_frames(frame)
    is_named = any(caller.f_lineno in lines for caller in callers for lines in _main_only(caller.f_code.co_filename))
    return is_named or any(map(is_behind_own_test, callers))


def _is_guard(node: ast.AST) -> TypeGuard[ast.If]:
    return isinstance(node, ast.If) and MAIN_TEST.search(ast.unparse(node.test)) is not None


@functools.cache
def _main_only(path: str) -> list[range]:
    """Return the lines of a file that a test of the process's rank guards."""
    guarded = []
    for parent in ast.walk(parsed(path) or ast.Pass()):
        for guard in filter(_is_guard, ast.iter_child_nodes(parent)):
            leaves = isinstance(guard.body[-1], ast.Return | ast.Continue)  # `if not is_main_process: return`
            last = getattr(parent if leaves else guard.body[-1], "end_lineno", 0)
            guarded.append(range(guard.body[0].lineno, last + 1))
    return guarded


def _reachable(statements: Sequence[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the syntax nodes of `statements` and, transitively, of the script's functions that they name."""
    functions = _functions(len(sys.modules))
    waiting = [*statements]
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
    bodies: dict[str, list[ast.stmt]] = {}
    for name in filter(is_own_module, [*sys.modules]):
        for node in _functions_of(getattr(sys.modules[name], "__file__", None) or ""):
            bodies.setdefault(node.name, []).extend(node.body)
    return bodies


@functools.cache
def _functions_of(path: str) -> list[ast.FunctionDef]:
    return [node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, ast.FunctionDef)]


@functools.cache
def loops_of(path: str) -> list[Loop]:
    """Return the loops of a file, outer ones first."""
    return [node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, Loop)]


@functools.cache
def _calls(path: str) -> dict[tuple[int | None, ...], ast.Call]:
    calls = (node for node in ast.walk(parsed(path) or ast.Pass()) if isinstance(node, ast.Call))
    return {_span(call): call for call in calls}


def _span(node: ast.stmt | ast.expr) -> tuple[int | None, ...]:
    return node.lineno, node.end_lineno, node.col_offset, node.end_col_offset


def _position(code: CodeType, instruction: int) -> tuple[int | None, ...]:
    return next(islice(code.co_positions(), instruction // 2, None))


@functools.cache
def _label(path: str, first_line: int, loop: Loop) -> str:
    """Return a stable label for a loop: its variable, and its index among the training loops with that variable.

    Only loops from `first_line` on are counted.
    """
    targets = {other: ast.unparse(other.target) if isinstance(other, ast.For) else "while" for other in loops_of(path)}
    alike = (other for other in targets if targets[other] == targets[loop] and first_line <= other.lineno < loop.lineno)
    return f"{targets[loop]} {sum(map(reaches_backward, alike)) if reaches_backward(loop) else '-'}"


def _is_iterator(code: CodeType) -> bool:
    return bool(code.co_flags & CO_GENERATOR) or code.co_name == "__next__"


@functools.cache
def _always_trains(loop: Loop) -> bool:
    return any(map(_is_backward, _unconditional(loop.body)))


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
