"""The names that docs/reference/api.md lists, with the docstrings of these names and of their members.

Classes describe their fields, and modules their constants, in an ``Attributes:`` section, which ``help()`` shows too.
A constant may have a ``#:`` comment instead.
"""

import dataclasses
import functools
import importlib
import inspect
import re
import typing
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from sphinx.pycode import ModuleAnalyzer

ROW = re.compile(r"^\| `(orch_[\w.]*)` \| (.*?) \|", re.MULTILINE)  # a module and its names
NAME = re.compile(r"`(\w+)`")
NO_PUBLIC_CONSTRUCTOR = {"orch_core.Run"}


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """A public name, or a member of a public class."""

    path: str  # the public import path, which may differ from the place of the definition
    kind: str  # a directive of Sphinx's Python domain, such as "method"
    value: Any
    docstring: str
    annotation: Any = None
    members: tuple[Entry, ...] = ()

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition(".")[2]

    def signature(self) -> inspect.Signature | None:
        """Return the signature without `self`, or None if programs do not call this entry."""
        if self.kind == "function" or isinstance(self.value, staticmethod):
            return inspect.signature(self.value)
        if self.kind == "method":
            return _without_self(getattr(self.value, "__func__", self.value))
        if self.kind in ("class", "exception") and self.path not in NO_PUBLIC_CONSTRUCTOR:
            constructor = self.value.__init__
            if _is_ours(constructor):
                return _without_self(constructor).replace(return_annotation=inspect.Signature.empty)
        return None


def entries(markdown: str) -> Iterator[Entry]:
    """Import the names in the tables of `markdown`, and yield an entry for each name."""
    for module, names in ROW.findall(markdown):
        for name in NAME.findall(names):
            yield _entry(f"{module}.{name}", importlib.import_module(module), name)


def section(docstring: str, title: str) -> dict[str, str]:
    """Return the items of a Google-style section such as ``Args:``, as descriptions by name."""
    body = "".join(re.findall(_section_pattern(title), docstring))
    items = re.findall(r"^    \*{0,2}(\w+):(.*(?:\n     .*)*)", body, re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in items}


def without_section(docstring: str, title: str) -> str:
    """Return `docstring` without its section `title`."""
    return re.sub(_section_pattern(title), "", docstring)


def _section_pattern(title: str) -> str:
    return rf"(?m)^{title}:\n((?:    .*\n?)+)"


def _entry(path: str, module: ModuleType, name: str) -> Entry:
    value = getattr(module, name)
    target = typing.get_origin(value) or value  # `Comm[Tensor]` is documented as the class `Comm`
    if isinstance(target, type) and _is_ours(target):
        kind = "exception" if issubclass(target, BaseException) else "class"
        return Entry(path, kind, target, _own_docstring(target), members=tuple(_members(path, target)))
    if inspect.isroutine(value):
        return Entry(path, "function", value, _own_docstring(value))
    comment = "\n".join(ModuleAnalyzer.for_module(module.__name__).find_attr_docs().get(("", name), ()))
    docstring = section(_own_docstring(module), "Attributes").get(name, comment)
    return Entry(path, "data", value, docstring or (_own_docstring(value) if inspect.ismodule(value) else ""))


def _members(path: str, owner: type) -> Iterator[Entry]:
    """Yield the fields, properties and methods that `owner` defines, or inherits from another class of orch."""
    bases = [base for base in reversed(owner.__mro__) if _is_ours(base)]
    fields = {name: text for base in bases for name, text in section(_own_docstring(base), "Attributes").items()}
    annotations = {name: value for base in bases for name, value in inspect.get_annotations(base).items()}
    defaults = {field.name: field.default for field in getattr(owner, "__dataclass_fields__", {}).values()}
    for name in dict.fromkeys([*fields, *annotations, *(name for base in bases for name in vars(base))]):
        value = defaults.get(name, inspect.getattr_static(owner, name, dataclasses.MISSING))
        if name.startswith(("_", "test_")):
            continue
        if isinstance(value, property | functools.cached_property):
            getter: Any = value.fget if isinstance(value, property) else value.func
            docstring = inspect.getdoc(value) or fields.get(name, "")
            yield Entry(f"{path}.{name}", "property", value, docstring, getter.__annotations__.get("return"))
        elif inspect.isroutine(value) and name not in defaults:
            yield Entry(f"{path}.{name}", "method", value, inspect.getdoc(getattr(owner, name)) or "")
        else:
            docstring = fields.get(name) or getattr(value, "doc", None) or ""  # Panel's parameters have a `doc`
            yield Entry(f"{path}.{name}", "attribute", value, inspect.cleandoc(docstring), annotations.get(name))


def _own_docstring(value: Any) -> str:
    """Return the docstring of `value`, but not the signature that Python gives to a dataclass without a docstring."""
    docstring = inspect.cleandoc(value.__doc__ or "")
    return "" if docstring.startswith(f"{value.__name__}(") else docstring


def _without_self(method: Any) -> inspect.Signature:
    signature = inspect.signature(method)
    return signature.replace(parameters=[*signature.parameters.values()][1:])


def _is_ours(value: object) -> bool:
    return getattr(value, "__module__", "").startswith("orch_")
