"""The Runs page: a Panel app that compares the curves of jobs, in the dashboard, a notebook or `panel serve`."""

from orch_dashboard_panel.runs.page import compare

__all__ = ["compare"]
