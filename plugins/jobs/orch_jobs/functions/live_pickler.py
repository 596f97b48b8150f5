"""Pickling of the functions and classes of ``__main__`` as they are now, with references to their source.

cloudpickle handles the classes. Functions are handled here, because orch needs three things that cloudpickle does not
keep: code from a real file, the real ``__main__`` as their globals, and variables that several closures share.
"""

import annotationlib
import dis
import functools
import importlib
import io
import marshal
import pickle
import pkgutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import CellType, CodeType, FunctionType, ModuleType
from typing import IO, Any, Final

import cloudpickle  # type: ignore[import-untyped]
import torch

from orch_core.contracts.errors import ConfigurationError
from orch_jobs.functions.code_source import LAZY_ANNOTATIONS, find_code, nested, source_of
from orch_jobs.functions.copied_data import CopiedData
from orch_jobs.functions.module_checks import is_project_module
from orch_runtime.api.training import Run

MAIN: Final = "__main__"
ATTRIBUTES: Final = (
    *("__name__", "__qualname__", "__module__", "__doc__"),
    *("__defaults__", "__kwdefaults__", "__dict__"),
)
GLOBAL_ACCESS: Final = ("LOAD_GLOBAL", "LOAD_NAME", "DELETE_GLOBAL")
#: Names that would mean something else in a worker, and what to do instead.
REFUSED_NAMES: Final = {
    "__file__": "compute the path outside of the function",
    "globals": "name the variables, or put them in a dict",
    "get_ipython": "remove its magics and its shell commands",
}
#: The objects of which a worker must use its own. orch seeds the generators, also for ``from random import choice``.
PER_PROCESS: Final = (
    *("random:random.__self__", "numpy.random:rand.__self__", "torch:default_generator"),
    *("os:environ", "sys:stdout", "sys:stderr"),
)
CACHED_FUNCTION: Final = type(functools.cache(len))
UNPICKLABLE: Final = (pickle.PickleError, TypeError, AttributeError, ValueError, RuntimeError)


@dataclass(slots=True)
class Needs:
    """What a worker's script must contain so that it can load a pickle."""

    modules: set[str] = field(default_factory=set)  # to import first
    later_modules: set[str] = field(default_factory=set)  # which the functions import themselves
    statements: dict[str, int] = field(default_factory=dict)  # source text, with the number of lines before it
    has_lazy_annotations: bool = False
    variables: dict[str, object] = field(default_factory=dict)  # the globals that the functions use
    definitions: dict[str, object] = field(default_factory=dict)  # by their names in ``__main__``


def save(value: object, file: IO[bytes]) -> Needs:
    """Write `value` and the definitions that it uses for `torch.load`, as a pair. Raises ConfigurationError."""
    needs = Needs()
    copied = CopiedData()
    try:
        _save(value, file, needs, copied)
    except UNPICKLABLE as error:
        names = (
            f"the variable {name}" for name, used in reversed(needs.variables.items()) if not _can_save(used, copied)
        )
        raise ConfigurationError(
            f"{next(names, 'an argument, a default or a closure')} cannot be sent to the workers ({error}): create "
            "that object inside the function"
        ) from error
    copied.check_total(file.tell())
    return needs


def _save(value: object, file: IO[bytes], needs: Needs, copied: CopiedData) -> None:
    """Use `torch.save`, because plain pickling would separate tensors that share their memory."""
    module = ModuleType(__name__)
    vars(module)["Pickler"] = type("Pickler", (LivePickler,), {"needs": needs, "copied": copied})
    # The definitions are complete by the time that the pickler reaches them.
    torch.save((value, needs.definitions), file, module, pickle.HIGHEST_PROTOCOL)


def _can_save(value: object, copied: CopiedData) -> bool:
    try:
        _save(value, io.BytesIO(), Needs(), copied)
    except UNPICKLABLE:
        return False
    return True


class LivePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that records in `needs` which source and which modules its output refers to."""

    needs: Needs
    copied: CopiedData

    def __init__(self, file: IO[bytes], protocol: int) -> None:
        super().__init__(file, protocol)
        self._per_process = {id(pkgutil.resolve_name(name)): name for name in PER_PROCESS}

    def reducer_override(self, obj: Any) -> Any:
        self.copied.check_object(obj)
        kind = type(obj)
        if id(obj) in self._per_process:
            return pkgutil.resolve_name, (self._per_process[id(obj)],)
        if kind is Run or obj is sys.modules[MAIN]:
            raise pickle.PicklingError("it belongs to this process; a function calls orch.init() itself")
        if issubclass(kind, ModuleType) and obj.__name__ in sys.modules and sys.modules[obj.__name__] is obj:
            self.needs.modules.add(obj.__name__)
            return importlib.import_module, (obj.__name__,)
        if kind is CellType:
            return _new_cell, (), _contents(obj), None, None, _fill_cell
        if kind is functools.cached_property:  # it has a lock
            return kind, (obj.func,), {"attrname": obj.attrname}
        if kind in (FunctionType, CACHED_FUNCTION) or issubclass(kind, type):
            if _has_its_name(obj) and obj.__module__ != MAIN:
                self.needs.modules.add(obj.__module__)
                return NotImplemented
            if vars(sys.modules[MAIN]).get(name := obj.__qualname__) is obj:
                self.needs.definitions[name] = obj  # so that a worker can pickle its instances
            if kind is CACHED_FUNCTION:
                return _cached, (obj.__wrapped__, obj.cache_parameters())
            if kind is FunctionType and (module := _module_of(obj)):
                return self._reduce_function(obj, module)
        return super().reducer_override(obj)

    def _reduce_function(self, function: FunctionType, module: str) -> tuple[Any, ...]:
        self.needs.modules.add(module)
        variables = self._variables(function) if module == MAIN else {}
        attributes = {name: getattr(function, name) for name in ATTRIBUTES}
        state = variables, attributes | {"__annotations__": _annotations(function)}
        arguments = module, self._code(function.__code__, module), function.__closure__
        return _new_function, arguments, state, None, None, _fill_function

    def _code(self, code: CodeType, module: str) -> tuple[str, int, int] | bytes:
        """Return the place of the user's code in the workers' source files, and any other code as bytes."""
        is_generated = code.co_qualname.startswith("__create_fn__.")  # a method of a dataclass
        if is_generated or not (module == MAIN or is_project_module(module)):
            return marshal.dumps(code)
        if (source := source_of(code)) is None:
            raise ConfigurationError(
                f"the source of {code.co_qualname} ({code.co_filename}) is missing or has changed, and the workers "
                "need it: define it again in a file, or in a cell without a cell magic such as %%time"
            )
        line = code.co_firstlineno
        statements = self.needs.statements
        if module == MAIN:
            before = statements.setdefault(source.text, sum(text.count("\n") + 3 for text in statements))
            line += before + 1 - source.first_line
            self.needs.has_lazy_annotations |= bool(code.co_flags & LAZY_ANNOTATIONS)
        return code.co_qualname, line, source.ordinal

    def _variables(self, function: FunctionType) -> dict[str, object]:
        """Return the globals that a function of ``__main__`` reads, and note the modules that it uses."""
        codes = [*nested(function.__code__)]
        found = {}
        for instruction in (one for code in codes for one in dis.get_instructions(code)):
            name = instruction.argval
            if instruction.opname == "IMPORT_NAME":
                self.needs.later_modules.add(name)
            elif instruction.opname in GLOBAL_ACCESS and name in REFUSED_NAMES:
                raise ConfigurationError(f"{function.__qualname__} uses {name}: {REFUSED_NAMES[name]}")
            elif instruction.opname in GLOBAL_ACCESS and name in function.__globals__:
                found[name] = value = function.__globals__[name]
                if self.needs.variables.setdefault(name, value) is not value:  # as after %run
                    raise ConfigurationError(f"two scripts have a variable {name}, and a job has one: rename either")
                if isinstance(value, ModuleType):
                    self.needs.modules.update(_submodules(value.__name__, {n for c in codes for n in c.co_names}))
        return found


def _has_its_name(definition: Any) -> bool:
    """Return whether a function or class is what its module has under its name."""
    found = sys.modules.get(definition.__module__)
    for name in definition.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is definition


def _module_of(function: FunctionType) -> str:
    """Return the name of the module whose variables are the function's globals, or "" if there is none."""
    name = str(function.__globals__.get("__name__"))
    return name if name == MAIN or getattr(sys.modules.get(name), "__dict__", None) is function.__globals__ else ""


def _submodules(package: str, attributes: set[str]) -> Iterator[str]:
    """Yield the modules that code may reach through attributes, as it does after ``import sklearn.datasets``."""
    for name in filter(sys.modules.__contains__, (f"{package}.{attribute}" for attribute in attributes)):
        yield from (name, *_submodules(name, attributes))


def _contents(cell: CellType) -> tuple[object] | None:
    try:
        return (cell.cell_contents,)
    except ValueError:  # the variable has no value
        return None


# ---------------------------------------------------------------- called by the pickle, in a worker


def _annotations(function: FunctionType) -> dict[str, Any]:
    """Return a function's annotations, as text if they name something that exists only for type checkers."""
    try:
        return function.__annotations__
    except NameError:
        return annotationlib.get_annotations(function, format=annotationlib.Format.STRING)


def _new_function(module: str, code: tuple[str, int, int] | bytes, closure: tuple[CellType, ...] | None) -> object:
    loaded = marshal.loads(code) if isinstance(code, bytes) else find_code(module, *code)
    return FunctionType(loaded, vars(importlib.import_module(module)), closure=closure)


def _fill_function(function: FunctionType, state: tuple[dict[str, object], dict[str, object]]) -> None:
    function.__globals__.update(state[0])
    for name, value in state[1].items():
        setattr(function, name, value)


def _new_cell() -> CellType:
    return CellType()


def _fill_cell(cell: CellType, contents: tuple[object]) -> None:
    cell.cell_contents = contents[0]


def _cached(function: Callable[..., object], parameters: dict[str, Any]) -> object:
    return functools.lru_cache(**parameters)(function)
