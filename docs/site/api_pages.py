"""A Sphinx extension that generates a page of the API reference for each section of docs/reference/api.md.

The pages use napoleon and Sphinx's Python domain. They do not use autodoc, which shows generic aliases such as
`orch_core.dataplane.Comm` without their members.
"""

import dataclasses
import enum
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, override

from public_names import NAME, ROW, Entry, entries, without_section
from sphinx.ext.napoleon import Config
from sphinx.ext.napoleon.docstring import GoogleDocstring
from sphinx.project import Project
from sphinx.util.inspect import stringify_signature
from sphinx.util.typing import stringify_annotation

INDEX = "docs/reference/api"
NAPOLEON = Config(napoleon_use_rtype=False)
INTRODUCTION = f"""\
This page is part of the :doc:`public API </{INDEX}>`.
The :doc:`glossary </docs/reference/glossary>` explains orch's terms.
"""


def setup(app: Any) -> None:
    """Register the extension with Sphinx."""
    app.connect("builder-inited", _generate_pages)
    app.connect("source-read", _link_index)


class Reference:
    """A writer of reStructuredText for public names. An object with several names is described under the first."""

    def __init__(self, listed: Iterable[Entry]) -> None:
        self._public_paths: dict[str, str] = {}  # by the path of the definition
        for entry in listed:
            self._public_paths.setdefault(_definition(entry), entry.path)

    def page(self, title: str, listed: Iterable[Entry]) -> str:
        """Return a page that describes the `listed` names, with a heading for each module."""
        parts, current = [f"{title}\n{'=' * len(title)}\n", INTRODUCTION], ""
        for entry in listed:
            if (module := entry.path.rpartition(".")[0]) != current:
                parts.append(f"{module}\n{'-' * len(module)}\n\n.. py:currentmodule:: {module}\n")
                current = module
            if (first := self._public_paths[_definition(entry)]) == entry.path:
                parts.append(self._directive(entry))
            else:
                parts.append(f".. py:data:: {entry.name}\n\n   Another name for :py:obj:`{first}`.\n")
        return "\n".join(parts)

    def _directive(self, entry: Entry) -> str:
        text = str(GoogleDocstring(without_section(entry.docstring, "Attributes"), NAPOLEON))
        text = re.sub(r"`*\b(docs/[\w/-]+)\.md(?:#[\w-]+)?`*", r":doc:`/\1`", text)
        text = re.sub(r"(?m)^Example::$", ".. rubric:: Example\n\n::", text)
        body = [*self._options(entry), "", text, "", *self._bases(entry), *map(self._directive, entry.members)]
        return f".. py:{entry.kind}:: {entry.name}{self._signature(entry)}\n" + textwrap.indent("\n".join(body), "   ")

    def _signature(self, entry: Entry) -> str:
        if (signature := entry.signature()) is None:
            return ""
        if dataclasses.is_dataclass(entry.value):  # the entries of the fields show the types and the defaults
            required = [name for name, one in signature.parameters.items() if one.default is one.empty]
            return f"({', '.join(required + ['...'] * (len(required) < len(signature.parameters)))})"
        text = stringify_signature(signature, unqualified_typehints=True)
        return self._with_public_paths(re.sub(r"= ?<.*?>+", "= ...", text))

    def _options(self, entry: Entry) -> Iterator[str]:
        value = entry.value.value if isinstance(entry.value, enum.Enum) else entry.value
        if entry.annotation is not None:
            yield f":type: {self._with_public_paths(stringify_annotation(entry.annotation, 'smart'))}"
        if value is None or isinstance(value, str | int | float | tuple):
            yield f":value: {value!r}"
        if inspect.iscoroutinefunction(value):
            yield ":async:"
        if entry.kind == "method" and getattr(value, "__isabstractmethod__", False):
            yield ":abstractmethod:"
        if entry.kind in ("attribute", "property"):
            yield ":no-contents-entry:"
        if isinstance(value, type) and dataclasses.is_dataclass(value):
            yield ":single-line-parameter-list:"

    def _bases(self, entry: Entry) -> Iterator[str]:
        for base in getattr(entry.value, "__bases__", ()):
            if path := self._public_paths.get(f"{base.__module__}.{base.__name__}"):
                yield f"Base class: :py:class:`~{path}`.\n"

    def _with_public_paths(self, annotations: str) -> str:
        return re.sub(r"orch_[\w.]+", lambda found: self._public_paths.get(found[0], found[0]), annotations)


class ProjectWithGeneratedPages(Project):
    """The source files plus pages in the build folder, so that a build writes nothing into the repository."""

    def __init__(self, sources: Project, generated: Mapping[str, Path]) -> None:
        super().__init__(sources.srcdir, sources.source_suffix)
        self._generated = generated

    @override
    def discover(self, exclude_paths: Iterable[str] = (), include_paths: Iterable[str] = ("**",)) -> set[str]:
        super().discover(exclude_paths, include_paths)
        self.docnames.update(self._generated)
        return self.docnames

    @override
    def doc2path(self, docname: str, absolute: bool) -> Any:
        return self._generated.get(docname) or super().doc2path(docname, absolute)


def _generate_pages(app: Any) -> None:
    index = Path(app.srcdir, f"{INDEX}.md")
    markdown = index.read_text() if index.exists() else ""
    reference, files = Reference(entries(markdown)), {}
    for page, title, text in _sections(markdown):
        file = files[page] = Path(app.doctreedir, f"{page}.rst")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f".. highlight:: python\n\n{reference.page(f'API: {title}', entries(text))}")
    app.project = app.env.project = ProjectWithGeneratedPages(app.project, files)


def _link_index(app: Any, page: str, source: list[str]) -> None:
    """Link each name in the tables of api.md to its entry, and add the generated pages to the sidebar."""

    def linked(row: re.Match[str]) -> str:
        names = NAME.sub(rf"{{py:obj}}`\1 <{row[1]}.\1>`", row[2])
        return f"| `{row[1]}` | {names} |"

    if page == INDEX:
        pages = [f"{title} </{name}>" for name, title, _ in _sections(source[0])]
        source[0] = "\n".join([ROW.sub(linked, source[0]), "```{toctree}", ":hidden:", "", *pages, "```\n"])


def _sections(markdown: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name of the generated page, the title and the text for each section that has a table of names."""
    parts = re.split(r"^##+ (.*)$", markdown, flags=re.MULTILINE)
    for title, text in zip(parts[1::2], parts[2::2], strict=True):
        if ROW.search(text):
            yield f"{INDEX}/{re.sub('[^a-z]+', '-', title.lower())}", title, text


def _definition(entry: Entry) -> str:
    return entry.path if entry.kind == "data" else f"{entry.value.__module__}.{entry.value.__name__}"
