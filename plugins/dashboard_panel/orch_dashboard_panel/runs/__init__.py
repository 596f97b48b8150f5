"""The Runs page: a Panel app that compares the curves of jobs, in the dashboard, a notebook or `panel serve`.

The dashboard runs the app in a process of its own (`__main__.py`, behind :mod:`orch_dashboard_panel.runs_proxy`), so
that neither Panel nor users' panels can delay telemetry and alerts.
"""

from orch_dashboard_panel.runs.page import compare

__all__ = ["compare"]
