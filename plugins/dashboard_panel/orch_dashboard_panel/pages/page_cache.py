"""The on-disk cache of the rendered page, which changes only with its source files and the Bokeh and Panel versions.

Wheels include a rendered page. If that does not match the installed Bokeh, or in a checkout, the first dashboard
renders the page and caches it per user. If the cache is unusable, the page is rendered again.
"""

import contextlib
import hashlib
import os
from importlib.metadata import version
from pathlib import Path
from typing import Final

from orch_core.filesystem import write_atomically

DRAWERS: Final = ("bokeh", "panel")
SOURCES: Final = ("charts.py", "render.py", "template.html")
PAGES_KEPT = 4  # so that several installations can share the cache


def shipped(folder: Path = Path(__file__).parent) -> str | None:
    """Return the page that hatch_build.py put in the wheel, or None if there is none for this Bokeh minor version."""
    return read(folder / f"drawn-{version('bokeh').rpartition('.')[0]}.html")


def cache_folder() -> Path | None:
    """Return orch's per-user cache folder, or None if the user has no home directory."""
    try:
        return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "orch"
    except RuntimeError:
        return None


def path_in(folder: Path) -> Path:
    """Return the page's path in the cache `folder`, named by a hash of its sources and the library versions."""
    drawn_by = hashlib.sha256("\n".join(f"{name} {version(name)}" for name in DRAWERS).encode())
    for name in SOURCES:
        drawn_by.update((Path(__file__).parent / name).read_bytes())
    return folder / f"page-{drawn_by.hexdigest()[:16]}.html"


def read(path: Path) -> str | None:
    try:
        page = path.read_text(encoding="utf-8")
    except (OSError, ValueError):
        return None
    with contextlib.suppress(OSError):
        os.utime(path)  # the least recently used pages are evicted
    return page


def write(path: Path, page: str) -> None:
    """Write the page to the cache atomically and evict the least recently used pages. I/O errors are ignored."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, page.encode(), mode=0o600)
        pages = sorted(path.parent.glob("page-*.html"), key=lambda page: page.stat().st_mtime)
        for old in pages[:-PAGES_KEPT]:
            old.unlink()
