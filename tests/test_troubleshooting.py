"""Checks that the messages quoted by the troubleshooting page exist in the source.

Each line of a `text` block on that page is an excerpt of one message, with `...` in place of the parts that vary.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TREE = Path(__file__).parents[1]
PAGE = (TREE / "docs/guide/troubleshooting.md").read_text()
QUOTES = "".join(re.findall(r"^```text\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)).splitlines()
SOURCES = ("orch_core/**/*.py", "plugins/*/orch_*/**/*.py")


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield all string literals except docstrings, with `{}` in place of each field of an f-string."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings_in(child)


def has_message(source: str, quote: str) -> bool:
    """Return whether one string literal in the source contains all fixed parts of the quote, in order."""
    if not all(word in source for word in re.findall(r"\w+", quote)):  # parsing every file would take seconds
        return False
    pattern = ".+".join(map(re.escape, quote.split("...")))
    return any(re.search(pattern, text) for text in strings_in(ast.parse(source)))


@pytest.fixture(scope="module")
def sources() -> list[str]:
    return [file.read_text() for pattern in SOURCES for file in TREE.glob(pattern)]


def test_every_quoted_message_exists_in_the_source(sources: list[str]) -> None:
    assert len(QUOTES) > 20
    assert [quote for quote in QUOTES if not any(has_message(source, quote) for source in sources)] == []


def test_a_quote_matches_a_message_but_not_a_docstring_or_a_reworded_message() -> None:
    quote = "job ... is running"
    assert has_message('print(f"job {name} is " "running")', quote)
    assert not has_message('"""The job mine is running."""', quote)
    assert not has_message('print(f"job {name} is still running")', quote)
