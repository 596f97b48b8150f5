"""The charts of the demos, for `orch plugins compare`. These names may change in any release."""

from orch_demo.charts import COLOURS, Lines, Series, section, style

__all__ = ["COLOURS", "Lines", "Series", "section", "style"]
