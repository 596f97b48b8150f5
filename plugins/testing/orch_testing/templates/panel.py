"""The template of a live card of the dashboard."""

from orch_testing.templates.template import Template

README = """\
# orch-panel-NAME

A live chart of the perplexity, at the end of the Overview of orch's dashboard. It is in `orch_panel_NAME/plugin.py`.

```console
$ pip install -e .
$ orch run --dashboard train.py
```
"""

PLUGIN = '''\
"""A live card on the dashboard's Overview. For a page of its own, return `Page("Title", card, ...)`."""

import numpy as np

from orch_core.hookspecs import hookimpl
from orch_dashboard_panel.pages import Card, JobView, Line, LineCard, Missing


def perplexity(job: JobView) -> list[Line]:
    if (loss := job.curves.get("loss")) is None:
        raise Missing("The script has not logged a loss yet.")
    return [Line("perplexity", loss.time, np.exp(loss.value))]


@hookimpl
def orch_make_live_panel() -> Card:
    return LineCard("Perplexity", perplexity, width=12)
'''

TEMPLATE = Template(
    kind="panel",
    noun="card",
    description="A live card for orch's dashboard",
    readme=README,
    modules={"plugin.py": PLUGIN},
    commands=("orch run --dashboard train.py",),
    dependencies=("numpy", "orch-core>=0.2.0,<0.3", "orch-dashboard-panel"),
)
