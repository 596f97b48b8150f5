"""A Sphinx extension that indexes names such as `run.keep` and `--keep-best`, which its search splits into words."""

import re
from typing import Any

from api_pages import INDEX
from sphinx import addnodes

NAME = re.compile(r"--\w[\w-]*|\w+(?:\.[\w-]+)+")


def setup(app: Any) -> None:
    """Register the extension with Sphinx."""
    app.connect("doctree-read", _index_names)


def _index_names(app: Any, page: Any) -> None:
    """Add the names of a page to the search index."""
    anchors = _definitions(page) if app.env.docname.startswith(f"{INDEX}/") else _mentions(page)
    page.append(addnodes.index(entries=[("single", name, anchor, "main", None) for name, anchor in anchors.items()]))


def _definitions(page: Any) -> dict[str, str]:
    """Return the anchor of each entry of an API page, by its import path and by a short name such as `Run.keep`."""
    signatures = reversed([*page.findall(addnodes.desc_signature)])  # so that a class wins over its later alias
    return {name: anchor for node in signatures for anchor in node["ids"] for name in (anchor, node["fullname"])}


def _mentions(page: Any) -> dict[str, str]:
    """Return, for each name that a page has as code, the anchor of the first section with that name."""
    anchor, anchors = "", dict[str, str]()
    for node in page.findall():
        if node.tagname == "section":
            anchor = node["ids"][0]
        elif node.tagname == "literal" and (name := NAME.match(node.astext())):
            anchors.setdefault(name[0], anchor)
    return anchors
