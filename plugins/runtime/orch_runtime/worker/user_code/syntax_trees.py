"""The syntax trees of the script's source files and functions."""

import ast
import functools
import linecache
from types import CodeType


def scope_of(code: CodeType) -> ast.Module | ast.FunctionDef | None:
    """Return the syntax tree of a module or a function, or None if its source cannot be found."""
    tree = parsed(code.co_filename)
    if tree is None or code.co_name == "<module>":
        return tree
    functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == code.co_name)
    starts = ((node, min([node.lineno, *(part.lineno for part in node.decorator_list)])) for node in functions)
    return next((node for node, start in starts if start == code.co_firstlineno), None)


@functools.cache
def parsed(path: str) -> ast.Module | None:
    """Return the syntax tree of a source file, or None if it cannot be read."""
    try:
        return ast.parse("".join(lines)) if (lines := linecache.getlines(path)) else None
    except SyntaxError:
        return None
