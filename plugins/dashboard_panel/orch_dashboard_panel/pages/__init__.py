"""The dashboard's pages: one Panel app, and the classes with which a plugin adds a card or a page to it.

The app has a process of its own, so that neither viewers nor plugins delay telemetry and alerts. One `Reader` fetches
the data for all viewers. A `Page` is a grid of cards, and a `Card` shows the result of a function of a `JobView`.
"""

from orch_dashboard_panel.pages.cards import Card, Page
from orch_dashboard_panel.pages.charts import LineCard
from orch_dashboard_panel.pages.content.job_view import JobView, Line, Missing

__all__ = ["Card", "JobView", "Line", "LineCard", "Missing", "Page"]
