"""Tests of serving the page before and after it is rendered, and of the page cache."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

from orch_dashboard_panel.pages import page_cache, static_routes
from orch_dashboard_panel.pages.static_routes import Site

Open = Callable[[Path], TestClient]


@pytest.fixture
def visitor() -> Iterator[Open]:
    """Yield a factory for test clients, each of a new site that caches its page in the given folder."""
    with ExitStack() as opened:

        def opener(cache: Path) -> TestClient:
            app = FastAPI()
            Site(cache).add_to(app)
            return opened.enter_context(TestClient(app))

        yield opener


def test_who_comes_before_the_page_is_drawn_is_told_so(
    visitor: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn = Event()

    async def draw() -> str:
        drawn.set()
        return "<p>the page"

    monkeypatch.setattr(static_routes, "_draw", draw)
    first = visitor(tmp_path)
    early = first.get("/")
    assert early.status_code == 202
    assert "being prepared" in early.text
    assert 'http-equiv="refresh"' in early.text
    assert drawn.wait(10)
    assert (first.get("/").status_code, first.get("/").text) == (200, "<p>the page")


def test_the_page_that_was_installed_is_there_at_once(
    visitor: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_cache, "version", lambda name: "3.9.7")
    (tmp_path / "drawn-3.9.html").write_text("<p>the page")
    assert page_cache.shipped(tmp_path) == "<p>the page"
    monkeypatch.setattr(page_cache, "version", lambda name: "3.10.0")
    assert page_cache.shipped(tmp_path) is None, "its scripts are others"
    monkeypatch.setattr(page_cache, "shipped", lambda: "<p>the page")
    first = visitor(tmp_path).get("/")
    assert (first.status_code, first.text) == (200, "<p>the page")


def test_the_next_dashboard_does_not_draw(visitor: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def draw() -> str:
        raise AssertionError("it was kept")

    monkeypatch.setattr(static_routes, "_draw", draw)
    page_cache.write(page_cache.path_in(tmp_path), "<p>the page")
    later = visitor(tmp_path)
    later.get("/")
    assert later.get("/").text == "<p>the page"


def test_a_page_that_cannot_be_drawn_is_tried_again(
    visitor: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def draw() -> str:
        raise OSError("no memory")

    monkeypatch.setattr(static_routes, "_draw", draw)
    client = visitor(tmp_path)
    assert [client.get("/").status_code for _ in range(4)] == [202, 503, 503, 503]


def test_another_version_has_another_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = page_cache.path_in(tmp_path)
    assert page_cache.path_in(tmp_path) == before
    monkeypatch.setattr(page_cache, "version", lambda name: f"{name} of tomorrow")
    assert page_cache.path_in(tmp_path) != before


def test_a_few_pages_are_kept(tmp_path: Path) -> None:
    for number in range(page_cache.PAGES_KEPT + 2):
        path = tmp_path / "orch" / f"page-{number}.html"
        page_cache.write(path, str(number))
        os.utime(path, (number, number))
    assert len(list((tmp_path / "orch").iterdir())) == page_cache.PAGES_KEPT
    assert page_cache.read(path) == str(number)


def test_a_folder_that_cannot_be_written_costs_nothing_but_time(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    path = tmp_path / "file" / "page-1.html"
    page_cache.write(path, "<p>")
    assert page_cache.read(path) is None
