"""A static analysis of a loop's source that finds totals which the script builds from only this worker's samples.

A total is a variable or object that outlives an iteration, and to which the loop adds something computed from the
samples: `correct += ...`, `losses.append(...)`, `metric.update(...)`. Totals that may reach `run.sum` or `run.gather`
are ignored. The result is used only for a warning, so a loop whose source is missing has no totals.
"""

import ast
import builtins
import inspect
import linecache
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from torch import nn

from orch_core.contracts.errors import LoopError
from orch_runtime.local.own_code import PACKAGES, is_orch_file
from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.internals.loop_body import Scope, _own, _pair, _path, _reading, _stored

_COLLECTING = {"add", "append", "appendleft", "extend", "update", "add_", "add_batch"}
_COMBINING = {"max", "min", "maximum", "minimum", "cat", "concat", "concatenate"}
_NO_TOTALS = {*PACKAGES, "tqdm", "rich"}  # packages of carried values and of progress bars

_Path = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Total:
    """A variable or object that accumulates values from only this worker's samples, as reported in a warning."""

    name: str
    where: str  # "line 17 of train.py"
    is_metric: bool  # a torchmetrics object

    def __str__(self) -> str:
        return f"`{self.name}` ({self.where})"


def find(path: Sequence[FrameType], *, carried: Collection[str]) -> list[Total]:
    """Find the variables in which the running loop accumulates values from only this worker's samples.

    An example is `correct += ...`. `path` lists the stack frames from the data loader's caller out to the script's
    loop. The variables named in `carried` are ignored, because the script has asked orch to manage them with
    `run.carry`.
    """
    for frame in path:
        try:
            reading = _reading(frame)
        except LoopError:
            continue
        if not any(isinstance(node, ast.Yield) for node in _own(reading.loop.body)):
            search = _Search(reading.loop, {**frame.f_globals, **frame_variables.variables(frame)})
            merging = _Merging(reading.scope, frame)
            file = Path(frame.f_code.co_filename).name
            return [
                Total(".".join(total), f"line {line} of {file}", is_metric)
                for total, (line, is_metric) in search.found.items()
                if total[0] not in carried and not merging.may_merge(total)
            ]
    return []


class _Search:
    """A search of a loop's syntax tree for variables that accumulate values computed from the samples.

    `known` maps the names of the script's variables to their current values. The constructor runs the search, and
    stores the results in the attribute `found`.
    """

    def __init__(self, loop: ast.For, known: Mapping[str, Any]) -> None:
        self.found: dict[_Path, tuple[int, bool]] = {}  # a total -> its line, and whether it is a metric
        self._known = known
        is_counted = any(_path(node) == ("enumerate",) for node in ast.walk(loop.iter))
        is_counted = is_counted or isinstance(self._value(_path(loop.iter)), enumerate)
        pair = _pair(loop.target) if is_counted else None
        samples = _stored([pair[1] if pair else loop.target])
        self._partial: set[_Path] = {(name,) for name in samples}  # what is computed from the samples
        self._walk(loop.body, {(name,) for name in _stored([loop.target])}, is_conditional=False)

    def _walk(self, body: Iterable[ast.stmt], fresh: set[_Path], *, is_conditional: bool) -> None:
        """Search a block of statements for variables that accumulate values computed from the samples.

        `fresh` is the set of variables that are always assigned earlier in the same iteration, and so cannot accumulate
        across iterations. `is_conditional` is true if the block is under an `if` or `while` whose condition depends on
        the samples.
        """
        for statement in body:
            match statement:
                case ast.If(test, inner, other) | ast.While(test, inner, other):
                    for block in (inner, other):
                        self._walk(block, {*fresh}, is_conditional=is_conditional or self._is_partial(test))
                case ast.For(target, items, inner):
                    names = {(name,) for name in _stored([target])}
                    self._partial |= names if self._is_partial(items) else set()
                    self._walk(inner, fresh | names, is_conditional=is_conditional)
                case ast.With(body=inner) | ast.Try(body=inner):
                    self._walk(inner, fresh, is_conditional=is_conditional)
                case ast.Assign() | ast.AnnAssign() | ast.AugAssign() | ast.Expr():
                    self._note_metrics(statement, fresh)
                    self._note(statement, fresh, is_conditional=is_conditional)

    def _note(self, statement: ast.stmt, fresh: set[_Path], *, is_conditional: bool) -> None:
        match statement:
            case ast.AugAssign(target) if is_conditional or self._is_partial(statement):
                self._add(_holder(target), statement.lineno, fresh)
            case ast.Expr(ast.Call(ast.Attribute(target, method)) as call) if method in _COLLECTING:
                if any(map(self._is_partial, (*call.args, *call.keywords))):
                    self._add(_holder(target), statement.lineno, fresh)
            case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, ast.expr() as value):
                is_partial = self._is_partial(value)
                if is_partial and _holder(target) and _accumulates(_holder(target), value):
                    self._add(_holder(target), statement.lineno, fresh)
                elif isinstance(target, ast.Subscript):
                    self._partial |= {_holder(target)} if is_partial else set()
                else:
                    paths = {_path(target)} if _path(target) else {(name,) for name in _stored([target])}
                    self._partial = self._partial | paths if is_partial else self._partial - paths
                    fresh |= paths

    def _add(self, total: _Path, line: int, fresh: Collection[_Path]) -> None:
        self._partial.add(total)
        if not total or "grad" in total or any(start in fresh for start in _starts(total)):
            return
        values = [self._value(start) for start in _starts(total)]
        packages = {type(value).__module__.partition(".")[0] for value in values}
        if not (packages & _NO_TOTALS or isinstance(values[-1], ModuleType)):
            self.found.setdefault(total, (line, _is_metric(values[-1])))

    def _note_metrics(self, statement: ast.stmt, fresh: Collection[_Path]) -> None:
        """Record the torchmetrics objects that `statement` may update with values computed from the samples.

        This covers direct calls such as `metric.update(output, y)`, and calls of functions that use a metric.
        """
        if "torchmetrics" not in sys.modules:
            return
        for call in ast.walk(statement):
            if isinstance(call, ast.Call) and any(map(self._is_partial, (*call.args, *call.keywords))):
                called = _holder(call.func)
                for path in (called, called[:-1], *map(_path, call.args), *self._used_by(called)):
                    if _is_metric(self._value(path)) and (path != called[:-1] or called[-1] == "update"):
                        self._add(path, call.lineno, fresh)

    def _used_by(self, called: _Path) -> Iterator[_Path]:
        """Yield the names of the attributes and non-local variables that a call in the script may access.

        `called` is the dotted name of the function, method or `nn.Module` that is called. All names are tuples, such as
        ("self", "total").
        """
        owner = called[:-1]
        function = self._value(called)
        if isinstance(function, nn.Module):
            owner = called
            function = type(function).forward
        if callable(function) and not _is_metric(self._value(owner)):
            code = getattr(inspect.unwrap(function), "__code__", None)
            for name in (*code.co_names, *code.co_freevars) if code is not None else ():
                yield (*owner, name)

    def _is_partial(self, node: ast.AST) -> bool:
        """Return whether an expression is computed from this worker's samples."""
        if _merges(node):
            return False
        return _path(node) in self._partial - {()} or any(map(self._is_partial, ast.iter_child_nodes(node)))

    def _value(self, path: _Path) -> Any:
        """Return the object to which a dotted name refers, or None. No property is called."""
        value = self._known.get(path[0]) if path else None
        for name in path[1:]:
            submodules = value._modules if isinstance(value, nn.Module) else {}
            value = submodules[name] if name in submodules else inspect.getattr_static(value, name, None)
        return value


class _Merging:
    """An analysis of whether the script combines a per-worker total across workers with `run.sum` or `run.gather`."""

    def __init__(self, scope: Scope, frame: FrameType) -> None:
        self._scope = scope
        self._frame = frame
        self._nodes = [*ast.walk(scope)]

    def may_merge(self, total: _Path) -> bool:
        """Return whether the script may combine the variable `total` across workers with `run.sum` or `run.gather`.

        Passing a value that is computed from the variable counts, too.
        """
        derived = self._derived(total)
        uses = [node for node in self._nodes if isinstance(node, ast.Call | ast.Return | ast.Yield)]
        uses = [node for node in uses if any(_reads(part, derived) for part in _given(node))]
        if any(map(_merges, uses)):
            return True
        is_local = len(total) == 1 and total[0] in _stored(self._scope.body)
        escapes = [node for node in uses if not (isinstance(node, ast.Call) and _is_library_call(node))]
        return (bool(escapes) or not is_local or isinstance(self._scope, ast.Module)) and self._merges_elsewhere()

    def _derived(self, total: _Path) -> set[_Path]:
        derived = {total}
        count = 0
        while len(derived) > count:
            count = len(derived)
            for node in self._nodes:
                match node:
                    case (
                        ast.Assign([target, *_], value)
                        | ast.AugAssign(target, _, value)
                        | ast.For(target, value)
                        | ast.comprehension(target, value)
                        | ast.Call(ast.Attribute(target, "append" | "extend"), [value])
                    ) if _reads(value, derived):
                        derived |= {_holder(target), *((name,) for name in _stored([target]))} - {()}
        return derived

    def _merges_elsewhere(self) -> bool:
        """Return whether the script calls `run.sum` or `run.gather` outside of the function that contains the loop."""
        in_scope = {(node.lineno, node.col_offset) for node in _own(self._scope.body) if isinstance(node, ast.Call)}
        for file in _script_files(self._frame):
            text = "".join(linecache.getlines(file))
            if ".sum(" in text or ".gather(" in text:
                with suppress(SyntaxError, ValueError):
                    calls = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call) and _merges(node)]
                    positions = {(node.lineno, node.col_offset) for node in calls}
                    if positions - in_scope if file == self._frame.f_code.co_filename else positions:
                        return True
        return False


def _script_files(frame: FrameType) -> set[str]:
    """Return the paths of the user's source files that are related to the code running in `frame`.

    These are the file of that code, the file of its caller, and all imported modules in or below the first file's
    folder.
    """
    frame_file = frame.f_code.co_filename
    folder = f"{Path(frame_file).parent}/"
    loaded = [vars(module).get("__file__") for module in [*sys.modules.values()] if type(module) is ModuleType]
    near = {file for file in loaded if isinstance(file, str) and file.startswith(folder) and file.endswith(".py")}
    others = {*near, *([frame.f_back.f_code.co_filename] if frame.f_back is not None else [])}
    return {frame_file, *(file for file in others if "-packages/" not in file and not is_orch_file(file))}


def _merges(node: ast.AST) -> bool:
    """Return whether `node` looks like `run.sum(x)` or `run.gather(x)`, and not like `x.sum(1)` or `torch.sum(x)`."""
    match node:
        case ast.Call(ast.Attribute(owner, "sum" | "gather"), [argument], []):
            is_dimension = isinstance(argument, ast.Constant | ast.UnaryOp) or (
                isinstance(argument, ast.Tuple) and not any(map(_path, argument.elts))
            )
            is_dimension = is_dimension or _path(argument)[-1:] in (("dim",), ("dims",), ("axis",))
            return not is_dimension and _path(owner) not in (("torch",), ("np",), ("numpy",))
    return False


def _is_library_call(call: ast.Call) -> bool:
    path = _path(call.func)
    return bool(path) and (path[0] in ("torch", "np", "numpy", "math") or hasattr(builtins, path[0]))


def _given(node: ast.Call | ast.Return | ast.Yield) -> list[ast.AST]:
    return [*node.args, *node.keywords] if isinstance(node, ast.Call) else [*ast.iter_child_nodes(node)]


def _reads(node: ast.AST, paths: Collection[_Path]) -> bool:
    return any(_path(part) in paths for part in ast.walk(node))


def _accumulates(total: _Path, value: ast.expr) -> bool:
    """Return whether `total = value` adds to the total, as `total + x`, `0.9 * total + x` and `max(total, x)` do."""
    match value:
        case ast.BinOp(left, _, right):
            return _accumulates(total, left) or _accumulates(total, right)
        case ast.List(parts) | ast.Tuple(parts):
            return any(_accumulates(total, part) for part in parts)
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), parts) if name in _COMBINING:
            return any(_accumulates(total, part) for part in parts)
        case ast.Call(ast.Attribute(owner, "get")):
            return _holder(owner) == total
    return _holder(value) == total


def _holder(node: ast.expr) -> _Path:
    """Return the names in an expression that precede its first subscript, such as `("a", "b")` for `a.b[i].c`."""
    while not _path(node) and isinstance(node, ast.Subscript | ast.Attribute):
        node = node.value
    return _path(node)


def _starts(path: _Path) -> list[_Path]:
    return [path[:end] for end in range(1, len(path) + 1)]


def _is_metric(value: Any) -> bool:
    """Return whether `value` is a torchmetrics object or a container of such objects."""
    if isinstance(value, dict | nn.ModuleDict) and not _is_of_torchmetrics(value):
        value = [*value.values()]
    return any(map(_is_of_torchmetrics, value[:1] if isinstance(value, list | tuple | nn.ModuleList) else [value]))


def _is_of_torchmetrics(value: Any) -> bool:
    return any(kind.__module__.startswith("torchmetrics.") for kind in type(value).__mro__)
