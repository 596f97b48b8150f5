"""The cards and pages that plugins add with the hook `orch_make_live_panel`."""

import re
from collections.abc import Callable
from functools import partial

from orch_core import plugins
from orch_dashboard_panel.pages.cards import Card, Page
from orch_dashboard_panel.runs.plugin_tabs import KIND


def create() -> tuple[list[Card], dict[str, tuple[str, Callable[[], Page]]]]:
    """Create the cards and pages that plugins add for one viewer.

    Return the list of cards, and a dict that maps each page's address to its title and factory.
    """
    cards: list[Card] = []
    pages: dict[str, tuple[str, Callable[[], Page]]] = {}
    for name in dict.fromkeys(plugin.name for plugin in plugins.installed().available() if plugin.kind == KIND):
        try:
            created = plugins.installed().make_live_panel(name)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - plugin code
            created = failed(name, error)
        if isinstance(created, Page):
            address = re.sub("[^A-Za-z0-9_]", lambda sign: f"_{ord(sign[0]):x}", name)
            pages[f"plugin_{address}"] = created.title, partial(lambda page: page, created)
        elif isinstance(created, Card):
            cards.append(created)
        elif created is not None:
            cards.append(failed(name, TypeError("orch_make_live_panel must return a Card or a Page")))
    return cards, pages


def failed(title: str, error: BaseException) -> Card:
    """Return a card that shows and logs `error`."""
    traceback = error.__traceback__

    def content(_: object) -> None:
        raise error.with_traceback(traceback)  # or each call would extend it

    return Card(title, content, width=12)
