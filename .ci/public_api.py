"""Fail if a name that docs/reference/api.md lists has disappeared or changed incompatibly.

Also fail if a plugin uses a name of the core that neither that page nor unstable_imports.toml lists.

    public_api.py [--update]

public_api.json records the interface. --update adds what is new to it, and refuses to record a break.
"""

import ast
import dataclasses
import enum
import importlib
import inspect
import json
import re
import sys
import tomllib
import typing
from collections.abc import Collection, Iterator, Mapping
from itertools import zip_longest
from pathlib import Path

RECORD = Path(__file__).with_suffix(".json")
UNSTABLE = RECORD.with_name("unstable_imports.toml")
ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/reference/api.md"
ABSTRACT = "abstract"
HOOKS = "orch_core.hookspecs.orch_"

#: Words by dotted name. A function has a word for each parameter: `x`, `x=` with a default, `*`, `*args`, `**kwargs`.
Interface = dict[str, str]


def read_interface(page: str) -> Interface:
    """Import the names in the page's tables, and describe them and their public members."""
    found: Interface = {}
    for module, names in re.findall(r"^\| `(orch_[\w.]*)` \| (.*?) \|", page, re.MULTILINE):
        for name in re.findall(r"`(\w+)`", names):
            if hasattr(imported := importlib.import_module(module), name):
                found.update(describe(f"{module}.{name}", getattr(imported, name)))
            else:
                sys.exit(f"{PAGE.name} lists {module}.{name}, which does not exist")
    return found


def describe(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield the entries of the interface for one object."""
    value = typing.get_origin(value) or value
    yield name, _parameters(value) if inspect.isroutine(value) else ""
    if not isinstance(value, type) or not _is_ours(value):
        return
    for member in sorted(getattr(value, "__abstractmethods__", ())):
        yield f"{name}.{member} is {ABSTRACT}", ""
    if issubclass(value, enum.Enum):
        yield from ((f"{name}.{member.name} is {member.value}", "") for member in value)
    if dataclasses.is_dataclass(value):
        yield from ((f"{name}.{field.name}", "") for field in dataclasses.fields(value))
    for base in filter(_is_ours, reversed(value.__mro__)):
        for member in vars(base):
            is_constructor = member == "__init__" and not name.endswith(".Run")  # only `init` creates a Run
            if is_constructor or not member.startswith(("_", "test_")):
                attribute = inspect.getattr_static(value, member)
                yield f"{name}.{member}", _parameters(attribute) if inspect.isroutine(attribute) else ""


def breaks(recorded: Interface, present: Interface) -> list[str]:
    """Return the changes that would break a program written against `recorded`."""
    found = []
    for name, before in recorded.items():
        if name not in present and not name.endswith(ABSTRACT):
            found.append(f"{name} is gone")
        elif not (_offers if name.startswith(HOOKS) else _accepts)(present.get(name, "").split(), before.split()):
            found.append(f"{name}({before}) has become ({present[name]})")
    added = (name for name in present if name.endswith(ABSTRACT) and name not in recorded)
    return found + [f"{name} now, which breaks subclasses" for name in added if name.rpartition(".")[0] in recorded]


def unlisted_imports(plugins: Path, public: Collection[str], unstable: Mapping[str, list[str]]) -> list[str]:
    """Return a line for each name of the core that a plugin in the folder `plugins` uses without permission."""
    found = []
    for file in sorted(plugins.glob("*/orch_*/**/*.py")):
        if (plugin := file.relative_to(plugins).parts[0]) != "runtime":  # it implements the core's contracts
            allowed = {*public, *(f"orch_core.{name}" for name in unstable.get(plugin, ()))}
            found += [f"{file.relative_to(plugins)}: {name}" for name in sorted(core_names(file.read_text()) - allowed)]
    return found


def core_names(source: str) -> set[str]:
    """Return the dotted names of the core that `source` imports, or reads from a module that it imports."""
    nodes = [*ast.walk(ast.parse(source))]
    imports = list[tuple[str, str]]()  # (local name, dotted name)
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            imports += [(one.asname or one.name, f"{node.module}.{one.name}") for one in node.names]
        elif isinstance(node, ast.Import):
            imports += [(one.asname or one.name, one.name) for one in node.names]
    imports = [(local, dotted) for local, dotted in imports if dotted.partition(".")[0] == "orch_core"]
    paths = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)} if imports else set()
    found = set()
    for local, dotted in imports:
        read = {dotted + path.removeprefix(local) for path in paths if path.startswith(f"{local}.")}
        found |= set(filter(_is_in_module, read)) or {dotted}
    return found - {"orch_core"}


def _is_in_module(dotted: str) -> bool:
    """Return whether `dotted` names an attribute of a module, and no submodule."""
    module, _, name = dotted.rpartition(".")
    try:
        return getattr(getattr(importlib.import_module(module), name), "__name__", "") != dotted
    except ModuleNotFoundError, AttributeError:  # a member of a class, or of a variable that hides the module
        return False


def _offers(now: list[str], before: list[str]) -> bool:
    """Return whether a hook still has all its arguments. It may gain more: plugins take those that they name."""
    return {*before} <= {*now}


def _accepts(now: list[str], before: list[str]) -> bool:
    """Return whether every call that fits the parameters `before` fits those of `now`."""
    for old, new in zip_longest(_positional(before), _positional(now)):
        if old is not None and new not in (old, f"{old}="):
            return False
    is_kept = all(word in now or f"{word}=" in now for word in before if word != "*")
    return is_kept and all(word in before or word.endswith("=") or word.startswith("*") for word in now)


def _positional(words: list[str]) -> list[str]:
    return words[: next((index for index, word in enumerate(words) if word.startswith("*")), len(words))]


def _parameters(function: typing.Any) -> str:
    words: list[str] = []
    function = getattr(function, "__func__", function)
    for parameter in inspect.signature(function).parameters.values() if callable(function) else ():
        if parameter.kind is parameter.KEYWORD_ONLY and _positional(words) == words:
            words.append("*")
        stars = {parameter.VAR_POSITIONAL: "*args", parameter.VAR_KEYWORD: "**kwargs"}.get(parameter.kind)
        words.append(stars or parameter.name + "=" * (parameter.default is not parameter.empty))
    return " ".join(words)


def _is_ours(kind: type) -> bool:
    return kind.__module__.startswith("orch_")


def main() -> None:
    recorded = json.loads(RECORD.read_text())
    present = read_interface(PAGE.read_text())
    if found := breaks(recorded, present):
        sys.exit("\n".join(["the public API has changed incompatibly; keep the old form working:", *found]))
    if "--update" in sys.argv:
        RECORD.write_text(json.dumps(present, indent=0, sort_keys=True) + "\n")
    elif present != recorded:
        sys.exit("the public API has grown: record that with .venv/bin/python .ci/public_api.py --update")
    if found := unlisted_imports(ROOT / "plugins", present, tomllib.loads(UNSTABLE.read_text())):
        sys.exit("\n".join([f"use public names instead of these, or list them in {PAGE.name} or {UNSTABLE}:", *found]))
    print(f"public API: {len(present)} names and members are compatible")


if __name__ == "__main__":
    main()
