"""Tests that each recorded or generated job triggers exactly the expected alerts and insights (`make alerts-report`).

The expectations are model-labelled, and are in recordings/judged.py.
"""

import pytest

from orch_dashboard_panel.insights import INSIGHTS
from orch_dashboard_panel.replay import replay
from orch_dashboard_panel.rules import default_rules
from recordings.judge import wrong
from recordings.judged import JOBS, Judged

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "job", [pytest.param(job, id=job.name, marks=[pytest.mark.thorough] * (at % 2)) for at, job in enumerate(JOBS)]
)
def test_what_is_said_about_a_job_is_right(job: Judged) -> None:
    assert wrong(job, replay(job.store(), default_rules(), job.tick_s)) == []


def test_each_alert_and_each_insight_has_a_job_that_needs_it() -> None:
    said = {name.partition(" ")[0] for job in JOBS for name in job.says}
    assert said == {rule.name for rule in default_rules().rules} | {f.__name__.replace("_", "-") for f in INSIGHTS}
