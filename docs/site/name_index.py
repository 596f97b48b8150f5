"""A Sphinx extension that indexes names such as `run.keep` and `--keep-best`, which its search splits into words."""

import re
from typing import Any

from sphinx import addnodes

NAME = re.compile(r"--\w[\w-]*|\w+(?:\.[\w-]+)+")


def setup(app: Any) -> None:
    """Register the extension with Sphinx."""
    app.connect("doctree-read", _index_names)


def _index_names(app: Any, page: Any) -> None:
    """Add an entry for each name, which leads to the first section of the page that has the name as code."""
    anchor, anchors = "", dict[str, str]()
    for node in page.findall():
        if node.tagname == "section":
            anchor = node["ids"][0]
        elif node.tagname == "literal" and (name := NAME.match(node.astext())):
            anchors.setdefault(name[0], anchor)
    page.append(addnodes.index(entries=[("single", name, anchor, "main", None) for name, anchor in anchors.items()]))
