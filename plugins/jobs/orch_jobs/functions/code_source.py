"""The link between a live code object and its source, in both directions: in the caller, and in a worker."""

import __future__

import ast
import functools
import importlib
import linecache
from collections.abc import Iterator
from dataclasses import dataclass
from types import CodeType
from typing import Final

#: The line of a generated script after which the definitions follow.
DEFINITIONS: Final = "# The source of the definitions. These lines are compiled, but not run from top to bottom.\n"
LAZY_ANNOTATIONS: Final = __future__.annotations.compiler_flag


@dataclass(frozen=True, slots=True)
class CodeSource:
    """The top-level statement from which a code object was compiled."""

    text: str
    first_line: int  # of the statement, in its file or cell
    ordinal: int  # among the code objects with the same name and line, such as two lambdas


def source_of(code: CodeType) -> CodeSource | None:
    """Return the source that compiles to exactly `code`, or None if that source is missing or has changed."""
    text = "".join(linecache.getlines(code.co_filename))
    flags = code.co_flags & LAZY_ANNOTATIONS
    try:
        whole, statements = _compiled(text, flags)
        around = [one for one in statements if code.co_firstlineno in _lines(one)]
        alone = _compile(ast.Module(around, []), flags)  # IPython compiles each statement by itself
    except SyntaxError, ValueError:
        return None
    for compiled in (whole, alone):
        if code in (found := _named(compiled, code.co_qualname, code.co_firstlineno)):
            first = _lines(around[0]).start
            end = _lines(around[-1]).stop
            return CodeSource("\n".join(text.split("\n")[first - 1 : end - 1]), first, found.index(code))
    return None


def is_in_file(code: CodeType) -> bool:
    """Return whether the file of `code` still has its definition, on any line.

    IPython's autoreload keeps old line numbers, and compiles an edited function without its module's imports, which
    changes the bytecode.
    """
    whole, statements = _compiled("".join(linecache.getlines(code.co_filename)), 0)

    def has_it(module: CodeType) -> bool:
        return _essence(code) in (_essence(one) for one in nested(module) if one.co_name == code.co_name)

    definitions: list[ast.stmt] = [one for one in statements if isinstance(one, ast.FunctionDef | ast.ClassDef)]
    return has_it(whole) or has_it(_compile(ast.Module(definitions, []), code.co_flags & LAZY_ANNOTATIONS))


def find_code(module: str, name: str, line: int, ordinal: int) -> CodeType:
    """Return a code object from a module's source, in a worker. In ``__main__``, `line` counts from DEFINITIONS."""
    file = str(importlib.import_module(module).__file__)
    offset = linecache.getlines(file).index(DEFINITIONS) + 1 if module == "__main__" else 0
    return _named(_compiled_file(file), name, line + offset)[ordinal]


def nested(code: CodeType) -> Iterator[CodeType]:
    """Yield `code`, and the code of all functions, classes and comprehensions within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested(constant)


def _named(code: CodeType, name: str, line: int) -> list[CodeType]:
    return [one for one in nested(code) if (one.co_qualname, one.co_firstlineno) == (name, line)]


def _essence(code: CodeType) -> CodeType:
    """Return `code` without its position in the source."""
    constants = (_essence(one) if isinstance(one, CodeType) else one for one in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=tuple(constants))


def _lines(statement: ast.stmt) -> range:
    first = min(one.lineno for one in (statement, *getattr(statement, "decorator_list", ())))
    return range(first, (statement.end_lineno or first) + 1)


@functools.lru_cache(maxsize=8)
def _compiled(text: str, flags: int) -> tuple[CodeType, list[ast.stmt]]:
    tree = ast.parse(text)
    return _compile(tree, flags), tree.body


def _compile(tree: ast.Module, flags: int) -> CodeType:
    code: CodeType = compile(tree, "<source>", "exec", flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    return code


@functools.cache
def _compiled_file(file: str) -> CodeType:
    return compile("".join(linecache.getlines(file)), file, "exec", dont_inherit=True)
