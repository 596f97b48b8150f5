"""Rerunning of the body of the script's training loop, so that one iteration can compute several shards.

The script's loop has one iteration per batch, and the code that computes the loss is inside that loop. But a worker may
have to run that code for several shards of the batch. So orch compiles a copy of the loop body from the script's
source, and calls it for each further shard. Such a call is a *replay*.

A replay starts with the values that the variables had when the iteration began, and stops after the backward pass. The
caller undoes its changes to objects (see `variables/pass_variables.py`). Once all shards are computed, the original
iteration continues with the code after ``backward()``.

If a loop may need replays, orch checks before the first step that they are possible. If they are not, a LoopError
explains why.
"""

import __future__

import ast
import copy
import inspect
import linecache
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, reduce
from itertools import islice
from operator import or_
from types import CodeType, FrameType
from typing import Any

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.internals import frame_variables

type Function = ast.FunctionDef | ast.AsyncFunctionDef
type Scope = ast.Module | Function

ITEMS = "__orch_items__"
AGAIN = "__orch_again__"
_FUTURE = reduce(or_, (getattr(__future__, name).compiler_flag for name in __future__.all_feature_names))
OTHER_LOOP = "or write `for batch in run.batches(...):`, and in it `for x, y in batch:` with forward and backward"
TWO_LOADERS = "To train on two data sets, pair their samples in one data set, as torch.utils.data.StackDataset does"
READS_ITERATOR = "calls next("


class Done(BaseException):
    """An exception that ends a rerun of the training loop's body after its backward pass.

    It is a BaseException so that scripts do not catch it.
    """


@dataclass
class Body:
    """A copy of the body of the user's training loop, which can be run again (replayed) to compute further shards."""

    frame: FrameType
    loop: ast.For
    scope: Scope
    within: str  # the name of the class that defines the function, or empty
    counted: bool  # there is an enumerate() around the samples
    is_one_pass: bool = False  # the pass is the whole body, and does not end with `backward()`
    _before: Mapping[str, Any] = field(default_factory=dict)  # variables at the start of the current iteration
    _compiled: dict[tuple[str, ...], Any] = field(default_factory=dict)

    @classmethod
    def of(cls, samples: object, frame: FrameType, *, remembers_refusal: bool = False) -> Body:
        """Find the script's training loop on the call stack, and return its body in a form that can be rerun.

        `samples` is the iterator that the loop reads, and `frame` is the frame that has called this iterator.

        Raises LoopError if the body cannot be rerun with different samples. If `remembers_refusal` is true, later calls
        for the same loop raise that error at once. A caller that catches the error should set this flag, because the
        search is too slow to repeat in every epoch.
        """
        path = frames_to_loop(frame)
        key = tuple((caller.f_code, caller.f_lasti) for caller in path)
        if (place := (key, path[-1].f_code.co_filename)) in _REFUSED:
            raise LoopError(_REFUSED[place])
        if key not in _READ:
            try:
                _READ[key] = _find(samples, path)
            except LoopError as error:
                if remembers_refusal:
                    _REFUSED[place] = str(error)
                raise
        depth, reading, counted = _READ[key]
        return cls(path[depth], reading.loop, reading.scope, reading.within, counted)

    @classmethod
    def at(cls, frame: FrameType, *, is_one_pass: bool) -> Body | None:
        """Return the body of the `for` loop whose next item `frame` is fetching, or None if there is no such source.

        The result describes the body's variables. Only a result of :meth:`of` may be run.
        """
        if (key := (frame.f_code, frame.f_lasti)) not in _LOOPS:
            try:
                _LOOPS[key] = _reading(frame)
            except LoopError:
                _LOOPS[key] = None
        reading = _LOOPS[key]
        return None if reading is None else cls(frame, reading.loop, reading.scope, reading.within, False, is_one_pass)

    @property
    def variables(self) -> dict[str, Any]:
        """The current local variables of the script's function that contains the training loop.

        When orch reruns the loop body for another shard, the rerun uses separate variables, which are not included.
        """
        return frame_variables.variables(self.frame)

    @property
    def targets(self) -> set[str]:
        """The variables that the `for` statement assigns."""
        return _stored([self.loop.target])

    @property
    def assigned_anew(self) -> set[str]:
        """The temporary variables that the loop body assigns before it calls `backward()`.

        A variable is temporary if no iteration reads the value that the previous iteration has left in it.
        """
        return _stored(self.first_part) - _loop_carried(self.loop)

    @cached_property
    def counters(self) -> set[str]:
        """The variable that gets the number from an enumerate() around the samples, if there is one."""
        pair = _pair(self.loop.target)
        return _stored([pair[0]]) if self.counted and pair else set()

    @cached_property
    def names(self) -> set[str]:
        """The variables that the loop body mentions up to `backward()`."""
        return _mentioned(self.first_part)

    @cached_property
    def names_before_use(self) -> set[str]:
        """The variables that the body of a loop over batches mentions before it loops over a batch's shards."""
        before = []
        for statement in self.loop.body:
            if isinstance(statement, ast.For) and _mentioned([statement.iter]) & self.targets:
                break
            before.append(statement)
        return _mentioned(before)

    def begin(self, values: Mapping[str, Any], count: int | None = None) -> None:
        """Save the loop's variables at the start of an iteration, so that its body can be rerun later.

        `values` maps variable names to new values. These are assigned in the script before anything is saved. `count`
        is the number from an enumerate(), for a rerun that comes before the iteration has received that number.
        """
        if values:
            frame_variables.assign(self.frame, values)
        self._before = frame_variables.seen(self.frame, self._loop_carried) if self._loop_carried else {}
        if self.counted and count is not None:
            numbered = dict.fromkeys(self.counters or self.targets, count if self.counters else (count, None))
            self._before = {**self._before, **numbered}

    @contextmanager
    def starting_with(self, values: Mapping[str, Any]) -> Iterator[None]:
        """Return a context in which reruns begin as if the previous iteration had left `values` in the variables."""
        before = self._before
        self._before = {**before, **{name: value for name, value in values.items() if name in self._loop_carried}}
        try:
            yield
        finally:
            self._before = before

    def for_later(self) -> Body:
        """Return a copy of this object that can rerun the training loop's current iteration at a later time.

        The copy keeps this iteration's saved variables and loop counter, even after the loop has moved on.
        """
        later = copy.copy(self)
        pair = _pair(self.loop.target)
        counters = _stored([self.loop.target if pair is None else pair[0]]) if self.counted else ()
        later._before = {**self._before, **frame_variables.seen(self.frame, counters)}
        return later

    @cached_property
    def first_part(self) -> list[ast.stmt]:
        """The statements of the loop body up to and including its `backward` call, or all if it has no such call."""
        return [*self.loop.body] if self.is_one_pass else _until_backward(self.loop.body)

    @cached_property
    def _changed_inside(self) -> set[str]:
        """The variables that the loop body mutates in place up to its `backward` call, as in `seen.append(x)`."""
        return _changed_inside(self.first_part)

    @cached_property
    def _loop_carried(self) -> set[str]:
        """The variables whose values may carry over from one iteration to the next."""
        return _loop_carried(self.loop) | self._changed_inside - self.targets

    @property
    def is_under_way(self) -> bool:
        """Whether the script is executing the loop's body, rather than fetching the next samples."""
        return self.frame.f_lineno in self.lines

    @cached_property
    def lines(self) -> range:
        first = self.loop.body[0]
        last = self.loop.body[-1]
        return range(first.lineno, (last.end_lineno or last.lineno) + 1)

    def run(
        self, data: Any, values: Mapping[str, Any], ended: Callable[[FrameType], None] = lambda frame: None
    ) -> None:
        """Run the training loop's body again on the samples `data`, and then reset the script's variables.

        Variables start as they were when the iteration began, except those that the mapping `values` overrides. If the
        body calls `backward()`, the exception `Done` stops it after that call and reaches the caller. Otherwise
        `ended` is called with the frame of the rerun, when the body has come to its end.
        """
        known = frame_variables.variables(self.frame)
        item = data
        if self.counted and not _pair(self.loop.target):
            name = self.loop.target.id  # type: ignore[attr-defined]  # the only other kind of target
            item = ({**known, **self._before}[name][0], data)
        shared = self.frame.f_globals
        is_module = isinstance(self.scope, ast.Module)
        changed = self._changed_globals
        before = {name: shared[name] for name in changed if name in shared}
        begins_with = {**self._before, **values}
        for name in self._loop_carried - begins_with.keys():  # unset when the iteration began
            known.pop(name, None)
            if name in changed:
                shared.pop(name, None)
        shared.update({name: value for name, value in begins_with.items() if name in changed})

        def items() -> Iterator[Any]:
            yield item
            ended(sys._getframe(1))

        try:
            if is_module:
                self._run_in_module(items())
            else:
                self._run_in_function({**known, **begins_with}, items())
        finally:
            for name in changed:
                shared.pop(name, None)
            shared.update(before)

    def _run_in_module(self, items: Iterator[Any]) -> None:
        """Rerun the body of a training loop that is at the top level of a module, as a loop over `items`.

        The body runs in the module's real globals, so that the functions that it calls see the variables that it sets.
        """
        if () not in self._compiled:
            self._compiled[()] = self._code([self._again()])
        variables = self.frame.f_globals
        variables[ITEMS] = items
        try:
            exec(self._compiled[()], variables)  # the script's own code
        finally:
            del variables[ITEMS]

    def _run_in_function(self, known: dict[str, Any], items: Iterator[Any]) -> None:
        names = tuple(name for name in known if name.isidentifier() and name not in self._not_passed)
        if names not in self._compiled:
            self._compiled[names] = self._function(names)
        self._compiled[names](known.get("__class__"))(*(known[name] for name in names), items)

    @cached_property
    def _declared_global(self) -> set[str]:
        """The names that the loop's function declares `global`."""
        return {name for node in _own(self.scope.body) if isinstance(node, ast.Global) for name in node.names}

    @cached_property
    def _changed_globals(self) -> set[str]:
        return (
            _stored([self.loop]) | self._changed_inside if isinstance(self.scope, ast.Module) else self._declared_global
        )

    @cached_property
    def _not_passed(self) -> set[str]:
        return {"__class__", *self._declared_global}

    def _again(self) -> ast.For:
        target = self.loop.target
        if self.counted and (pair := _pair(target)):
            target = pair[1]
        return ast.copy_location(ast.For(target, ast.Name(ITEMS, ast.Load()), self.loop.body, []), self.loop)

    def _function(self, names: Sequence[str]) -> Any:
        """Compile a copy of the training loop into a function, and return a factory that creates this function.

        The function's parameters are the script's variables listed in `names`, followed by the items to loop over. The
        factory takes the value of `__class__`, which `super()` needs if the loop is in a method.

        The generated function has a reserved name, because an ordinary name could hide one that the script uses.
        """
        compiled: dict[str, Any] = {}
        text = f"def outer(__class__):\n def {AGAIN}({', '.join([*names, ITEMS])}): pass\n return {AGAIN}"
        if self.within:  # private names must be mangled with the class's name
            text = f"class {self.within}:\n" + "\n".join(f" {line}" for line in text.split("\n"))
        tree = ast.parse(text)
        run = next(node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == AGAIN)
        run.body = [*([ast.Global(sorted(self._declared_global))] if self._declared_global else []), self._again()]
        exec(self._code(tree.body), self.frame.f_globals, compiled)  # the script's own code
        return vars(compiled[self.within])["outer"] if self.within else compiled["outer"]

    def _code(self, body: list[ast.stmt]) -> CodeType:
        module = ast.fix_missing_locations(ast.Module(body, []))
        code = self.frame.f_code
        compiled: CodeType = compile(module, code.co_filename, "exec", code.co_flags & _FUTURE, dont_inherit=True)
        return compiled


def frames_to_loop(frame: FrameType) -> list[FrameType]:
    """Return `frame` and its callers, up to the first that is not a generator, such as a progress bar."""
    path = [frame]
    while path[-1].f_code.co_flags & inspect.CO_GENERATOR and path[-1].f_back is not None:
        path.append(path[-1].f_back)
    return path


def replay_variables(frame: FrameType) -> dict[str, Any]:
    """Return the local variables of the copy of the training loop's body that is being run for an extra shard.

    That copy must be executing in `frame` or in one of its callers.
    """
    return next(
        frame_variables.variables(caller) for caller in frame_variables.callers(frame) if ITEMS in caller.f_locals
    )


# ---------------------------------------------------------------- finding the loop


@dataclass(frozen=True)
class _Reading:
    """The syntax tree of a `for` loop that iterates over a data loader, with its enclosing function or module.

    The loop may be in the script, or in a wrapper around the loader such as a progress bar.
    """

    loop: ast.For
    scope: Scope
    within: str


_READ: dict[tuple[tuple[CodeType, int], ...], tuple[int, _Reading, bool]] = {}  # cached results of `_find`
_REFUSED: dict[object, str] = {}  # and its errors
_LOOPS: dict[tuple[CodeType, int], _Reading | None] = {}  # cached results of `_reading`


def _find(samples: object, path: Sequence[FrameType]) -> tuple[int, _Reading, bool]:
    """Find the training loop that reads the iterator `samples`. `path` lists the frames to search, innermost first.

    Returns three values: the index of the loop's frame in `path`, the parsed loop, and whether `enumerate` numbers its
    items.

    Raises LoopError if a wrapper around the iterator, such as `map`, may change the samples. When orch reruns the loop
    body for another shard, it passes the samples in directly, so that change would be missing.
    """
    counted = False
    for depth, frame in enumerate(path):
        for reader in frame_variables.readers(samples):
            if not isinstance(reader, enumerate | islice):
                raise _changed(f"{type(reader).__name__}()", frame)
            counted = counted or isinstance(reader, enumerate)
        if _delegates(frame):  # as a disabled tqdm does
            samples = frame.f_generator
            continue
        reading = _reading(frame)
        pair = _pair(reading.loop.target) if counted else None
        item = reading.loop.target if pair is None else pair[1]
        yields = [node for node in _own(reading.loop.body) if isinstance(node, ast.Yield)]
        if not yields:
            if why := _why_not(reading, item, frame.f_code):
                remedy = f". {TWO_LOADERS}" if why.startswith(READS_ITERATOR) else f", {OTHER_LOOP}"
                raise LoopError(f"the loop over run.loader() {why} ({_line(frame)}): change that{remedy}")
            return depth, reading, counted
        yielded = {node.value.id if isinstance(node.value, ast.Name) else "" for node in yields}
        if not isinstance(item, ast.Name) or yielded != {item.id} or item.id in _stored(reading.loop.body):
            raise _changed(f"{frame.f_code.co_name}()", frame)
        counted = counted and pair is None
        samples = frame.f_generator
    raise AssertionError("the outermost frame is no generator")


def _delegates(frame: FrameType) -> bool:
    """Return whether the frame is in a `yield from`, which hands its items on unchanged."""
    tree = _parsed(frame.f_code, frame.f_globals) if frame.f_code.co_flags & inspect.CO_GENERATOR else None
    position = _position(frame)
    return tree is not None and any(
        isinstance(node, ast.YieldFrom) and _is_at(node, position) for node in ast.walk(tree)
    )


def _changed(by: str, frame: FrameType) -> LoopError:
    return LoopError(
        f"the samples of run.loader() come through {by} ({_line(frame)}), which may change them or yield something "
        f"else: loop over the loader itself and do that in the loop, {OTHER_LOOP}"
        + (f". {TWO_LOADERS}" if by == "zip()" else "")
    )


def _line(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}, line {frame.f_lineno}"


def _reading(frame: FrameType) -> _Reading:
    """Find the `for` statement whose next item `frame` is fetching, and return it in parsed form.

    Raises LoopError if the source file is missing or has changed, or if the frame is not at a `for` statement.
    """
    tree = _parsed(frame.f_code, frame.f_globals)
    if tree is None:
        raise LoopError(
            f"the source of the loop over run.loader() is missing or has changed since the script began "
            f"({_line(frame)}), and a worker that computes several parts of a batch needs it: start again with "
            f"the .py file (in a notebook, put the loop in a function), {OTHER_LOOP}"
        )
    for scope, within in _scopes(tree):
        if _is_of(scope, frame.f_code) and (loop := _loop_at(scope, _position(frame))) is not None:
            return _Reading(loop, scope, within)
    raise LoopError(
        f"run.loader() is not read by a `for` loop ({_line(frame)}): write `for x, y in loader:`, {OTHER_LOOP}"
    )


# ---------------------------------------------------------------- the source


def _parsed(code: CodeType, variables: Mapping[str, Any]) -> ast.Module | None:
    """Return the syntax tree of the file that `code` comes from, or None if the file is missing or has changed."""
    text = "".join(linecache.getlines(code.co_filename, dict(variables)))
    try:
        compiled = compile(text, code.co_filename, "exec", dont_inherit=True)
        return ast.parse(text) if code in _codes(compiled) else None
    except SyntaxError, ValueError:
        return None


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _codes(inner)


def _scopes(tree: ast.AST, within: str = "") -> Iterator[tuple[Scope, str]]:
    """Yield the module and every function in `tree`, each with the name of its enclosing class."""
    if isinstance(tree, ast.Module | ast.FunctionDef | ast.AsyncFunctionDef):
        yield tree, within
    for node in ast.iter_child_nodes(tree):
        yield from _scopes(node, node.name if isinstance(node, ast.ClassDef) else within)


def _is_of(scope: Scope, code: CodeType) -> bool:
    if isinstance(scope, ast.Module):
        return code.co_name == "<module>"
    first = min(node.lineno for node in (scope, *scope.decorator_list))
    return (scope.name, first) == (code.co_name, code.co_firstlineno)


def _position(frame: FrameType) -> tuple[int | None, ...]:
    """Return the source position of the frame's current instruction: first and last line, first and last column."""
    return next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))


def _loop_at(scope: Scope, position: tuple[int | None, ...]) -> ast.For | None:
    """Return the `for` loop in the syntax tree `scope` that is at the source range `position`, or None.

    `position` comes from the bytecode instruction that fetches the loop's next item. Some Python versions attribute
    that instruction to the whole `for` statement, and others to the expression after `in`. Both are accepted.
    """
    for node in _own(scope.body):
        if isinstance(node, ast.For) and (_is_at(node, position) or _is_at(node.iter, position)):
            return node
    return None


def _is_at(node: ast.stmt | ast.expr, position: tuple[int | None, ...]) -> bool:
    known = (node.lineno, node.end_lineno, node.col_offset, node.end_col_offset)
    return all(wanted in (None, actual) for wanted, actual in zip(position, known, strict=True))


def _own(body: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield all nodes in `body`, without descending into nested functions, lambdas and classes."""
    for node in body:
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.ClassDef):
            yield from _own(ast.iter_child_nodes(node))


def _why_not(reading: _Reading, item: ast.expr, code: CodeType) -> str:
    """Return why the training loop's body cannot be rerun with other samples, or "" if it can.

    `item` is the target of the `for` statement that receives the samples.
    """
    loop = reading.loop
    body = [*_own(loop.body)]
    first_part = [*_own(_until_backward(loop.body))]
    if isinstance(reading.scope, ast.AsyncFunctionDef) or any(isinstance(node, ast.Await) for node in body):
        return "is in an `async` function"
    if any(isinstance(node, ast.YieldFrom) for node in body):
        return "has a `yield from` in it"
    if any(isinstance(node, ast.ExceptHandler) and _catches_all(node) for node in first_part):
        return "has an `except` in it that catches more than an Exception"
    for node in first_part:
        match node:
            case ast.Call(ast.Name("next"), [ast.Name() | ast.Attribute() | ast.Subscript() as other, *_]):
                return f"{READS_ITERATOR}{ast.unparse(other)}) before loss.backward(), again for each part of a batch"
    if changed := _changed_data(first_part):
        return f"changes {changed} before loss.backward(), again for each part of a batch"
    if isinstance(reading.scope, ast.Module):
        return ""
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_firstlineno < loop.lineno and inner.co_name != "<genexpr>":
            for name in sorted(_reassigned(item, loop.body) & {*inner.co_freevars}):
                return f"sets {name}, which {inner.co_name}() reads from outside of it"
    return ""


def _changed_data(first_part: Sequence[ast.AST]) -> str:
    """Find a write to a tensor's `.data` before the backward pass, and return that expression as text, or "".

    PyTorch's version counter misses such a write, so a rerun of the loop body would repeat it undetected.
    """
    ends = [node.lineno for node in first_part if isinstance(node, ast.Attribute) and node.attr == "backward"]
    for node in first_part:
        match node:
            case ast.Call(ast.Attribute(ast.Attribute(owner, "data") as data, method)) if method.endswith("_"):
                pass
            case ast.Attribute(owner, "data", ast.Store()) as data:
                pass
            case _:
                continue
        is_tensors = ast.unparse(owner) != "self" and not (isinstance(owner, ast.Attribute) and owner.attr == "grad")
        if is_tensors and data.lineno < min(ends, default=0):
            return ast.unparse(data)
    return ""


def _catches_all(handler: ast.ExceptHandler) -> bool:
    return handler.type is None or any(
        isinstance(node, ast.Name) and node.id == "BaseException" for node in ast.walk(handler.type)
    )


def _reassigned(item: ast.expr, body: Sequence[ast.stmt]) -> set[str]:
    """Return the variables that are assigned by a loop's target `item` or by the statements in its `body`.

    These variables may depend on the samples. A variable that is updated as in `n += 1` is taken to be a counter, and
    is left out.
    """
    return _stored([item, *body]) - {
        name for node in _own(body) if isinstance(node, ast.AugAssign) for name in _path(node.target)
    }


def _until_backward(body: Sequence[ast.stmt]) -> list[ast.stmt]:
    """Return the statements up to and including the first that mentions `.backward`, or all if none does."""
    for number, statement in enumerate(body, 1):
        if any(isinstance(node, ast.Attribute) and node.attr == "backward" for node in ast.walk(statement)):
            return [*body[:number]]
    return [*body]


def _path(node: ast.AST) -> tuple[str, ...]:
    """Return the parts of a dotted name such as `a.b.c`, or an empty tuple if `node` is not one."""
    match node:
        case ast.Name(name):
            return (name,)
        case ast.Attribute(value, name) if path := _path(value):
            return (*path, name)
    return ()


_CHANGING = {"add", "append", "appendleft", "clear", "extend", "insert", "pop", "popleft", "remove", "update"}


def _changed_inside(body: Iterable[ast.AST]) -> set[str]:
    """Return the variables whose values the statements in `body` appear to mutate in place."""
    names = set()
    for node in _own(body):
        match node:
            case ast.AugAssign(ast.Name(name)) | ast.Subscript(ast.Name(name), _, ast.Store() | ast.Del()):
                names.add(name)
            case ast.Call(ast.Attribute(ast.Name(name), method)) if method in _CHANGING or method.endswith("_"):
                names.add(name)
    return names


def _mentioned(body: Iterable[ast.AST]) -> set[str]:
    return {node.id for part in body for node in ast.walk(part) if isinstance(node, ast.Name)}


def _pair(target: ast.expr) -> list[ast.expr] | None:
    """Return the two elements of a loop target such as `i, (x, y)`, or None if it is not a pair."""
    return target.elts if isinstance(target, ast.Tuple | ast.List) and len(target.elts) == 2 else None


def _stored(body: Iterable[ast.AST]) -> set[str]:
    """Return the variables that the statements in `body` may bind or delete."""
    names = set()
    nodes = [*_own(body)]
    inner = {id(name) for node in nodes if isinstance(node, ast.comprehension) for name in ast.walk(node.target)}
    for node in nodes:
        match node:
            case ast.Name() if id(node) in inner:
                pass
            case ast.Name(name, ast.Store() | ast.Del()):
                names.add(name)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                names.add(name)
            case ast.ExceptHandler(_, str(name)) | ast.MatchAs(_, str(name)) | ast.MatchStar(str(name)):
                names.add(name)
            case ast.MatchMapping(rest=str(name)):
                names.add(name)
            case ast.alias(name, other):
                names.add(other or name.partition(".")[0])
    return names


def _loop_carried(loop: ast.For) -> set[str]:
    """Return the variables that may carry a value from one iteration of `loop` to the next.

    These are the variables that the body assigns, but may read before it has assigned them.
    """
    certain = _stored([loop.target])
    read: set[str] = set()
    _read_first(loop.body, certain, read)
    return read & _stored(loop.body)


def _read_first(body: Sequence[ast.stmt], certain: set[str], read: set[str]) -> None:
    """Find the variables that the statements in `body` may read before assigning them, and add them to `read`.

    `certain` holds the variables that are certainly assigned so far, and is updated, too.
    """
    for statement in body:
        if isinstance(statement, ast.With):
            for item in statement.items:
                _note(item, certain, read)
            _read_first(statement.body, certain, read)
        elif isinstance(statement, ast.If):
            _note(statement.test, certain, read)
            branches = {*certain}, {*certain}
            _read_first(statement.body, branches[0], read)
            _read_first(statement.orelse, branches[1], read)
            certain |= set.intersection(*branches)
        elif isinstance(statement, ast.For):
            _note(statement.iter, certain, read)
            _read_first(statement.body, certain | _stored([statement.target]), read)
            _read_first(statement.orelse, {*certain}, read)
        else:
            _note(statement, certain, read)
            if isinstance(statement, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.Expr):
                certain |= _stored([statement])


def _note(node: ast.AST, certain: set[str], read: set[str]) -> None:
    """Add the names of the variables that the syntax tree `node` reads to the set `read`.

    Names in the set `certain` are skipped, because they are known to be assigned already. Some names may be added
    needlessly, which is harmless: those read in nested functions, and those that `node` assigns before reading.
    """
    for part in ast.walk(node):
        match part:
            case ast.Name(name, ast.Load()) if name not in certain:
                read.add(name)
            case ast.AugAssign(ast.Name(name)) if name not in certain:
                read.add(name)
