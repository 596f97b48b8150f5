"""The metrics that carry what a script logs, and the names under which queries find those values.

A logged value describes the job, and not the process that happens to report it. Its series therefore has no labels of
a process, and continues when another worker or host takes over.
"""

from typing import Final

from orch_dashboard_panel.metric_names import Kind, Labels, Metric

LOSS: Final = Metric("orch.train.loss", Kind.GAUGE, "1")
LOGGED: Final = Metric("orch.train.logged", Kind.GAUGE, "1")
EVALUATED: Final = Metric("orch.train.evaluated", Kind.GAUGE, "1")
NAMES: Final = (LOSS.name, EVALUATED.name, LOGGED.name)  # if two have a value of the same name, the first one wins
PROCESS_LABELS: Final = frozenset({"instance", "host_name", "orch_process", "orch_role", "orch_worker", "orch_place"})
NAME_LABEL = "orch_name"
EVALUATED_PREFIX = "eval/"


def logged_name(metric: str, labels: Labels) -> str:
    """Return the name of the value in a series of one of the `NAMES`, such as "loss", "lr" or "eval/accuracy"."""
    if metric == LOSS.name:
        return "loss"
    name = dict(labels).get(NAME_LABEL, "")
    return EVALUATED_PREFIX + name if metric == EVALUATED.name else name
