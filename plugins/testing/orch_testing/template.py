"""Templates of the files that `orch plugins new KIND NAME` generates.

`tests/cli/test_plugins.py` installs the generated package and checks it against this project's style.
"""

from collections.abc import Mapping

PYPROJECT = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "orch-sync-NAME"
version = "0.1.0"
description = "A gradient sync strategy for orch: --sync NAME"
readme = "README.md"
requires-python = ">=3.11"
dependencies = ["orch-core>=0.1,<0.2", "torch>=2.4"]

[project.entry-points."orch.sync"]
NAME = "orch_sync_NAME.plugin"

[tool.hatch.build.targets.wheel]
packages = ["orch_sync_NAME"]
"""

README = """\
# orch-sync-NAME

A gradient sync strategy for orch. In each step all shards send the same random part of their gradients; the rest of the
mean is zero.

```console
$ pip install -e .
$ orch plugins check sync:NAME
$ orch run --sync NAME --sync-opt ratio=0.2 train.py
```

| option | default | |
|---|---|---|
| `ratio` | 0.1 | share of the gradient that is sent |

The strategy is in `orch_sync_NAME/strategy.py`, its options are in `orch_sync_NAME/plugin.py`. `pytest` runs the tests.
"""

PLUGIN = '''\
"""The plugin's hooks. The command line imports this module too, so torch is imported only to create a strategy."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_core.dataplane import GradientSync


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [Option("ratio", float, 0.1, "share of the gradient that is sent")]


@hookimpl
def orch_make_sync(options: Mapping[str, OptionValue]) -> "GradientSync":
    from orch_sync_NAME.strategy import CLASS

    return CLASS(ratio=float(options["ratio"]))
'''

STRATEGY = '''\
"""A strategy that sends a random part of the gradient in each step."""

import torch

from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor


class CLASS(GradientSync):
    """Averages a random subset of entries, which all shards draw from one generator. The other entries are zero."""

    def __init__(self, ratio: float) -> None:
        self.ratio = ratio

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        drawn = torch.rand(bucket.grad.shape, generator=comm.rng("step")) < self.ratio
        mean = torch.zeros_like(bucket.grad)
        mean[drawn] = await comm.mean(bucket.grad[drawn])
        return mean
'''

TEST = '''\
"""The conformance tests that every strategy must pass, and a test of this strategy's ratio."""

from orch_core.testing.sync import SyncSuite
from orch_sync_NAME.strategy import CLASS


class TestCLASS(SyncSuite):
    most_sent = 0.15  # as a fraction of what all-reduce sends

    def make(self) -> CLASS:
        return CLASS(ratio=0.1)

    def test_the_share_that_is_sent_is_the_ratio(self) -> None:
        [[*gradients], *_] = self.alone()
        sent = sum(int(gradient.count_nonzero()) for gradient in gradients)
        assert 0.09 < sent / sum(gradient.numel() for gradient in gradients) < 0.11
'''

FILES: Mapping[str, str] = {
    "pyproject.toml": PYPROJECT,
    "README.md": README,
    "orch_sync_NAME/__init__.py": '"""The gradient sync strategy NAME, for orch."""\n',
    "orch_sync_NAME/py.typed": "",
    "orch_sync_NAME/plugin.py": PLUGIN,
    "orch_sync_NAME/strategy.py": STRATEGY,
    "tests/test_NAME.py": TEST,
}

PANEL_PYPROJECT = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "orch-panel-NAME"
version = "0.1.0"
description = "A live card for orch's dashboard"
readme = "README.md"
requires-python = ">=3.11"
dependencies = ["numpy", "orch-core>=0.1.2,<0.2", "orch-dashboard-panel"]

[project.entry-points."orch.panel"]
NAME = "orch_panel_NAME.plugin"

[tool.hatch.build.targets.wheel]
packages = ["orch_panel_NAME"]
"""

PANEL_README = """\
# orch-panel-NAME

A live chart of the perplexity, at the end of the Overview of orch's dashboard. It is in `orch_panel_NAME/plugin.py`.

```console
$ pip install -e .
$ orch run --dashboard train.py
```
"""

PANEL = '''\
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

PANEL_FILES: Mapping[str, str] = {
    "pyproject.toml": PANEL_PYPROJECT,
    "README.md": PANEL_README,
    "orch_panel_NAME/__init__.py": '"""The dashboard card NAME, for orch."""\n',
    "orch_panel_NAME/plugin.py": PANEL,
}


def fill(text: str, name: str, class_name: str) -> str:
    return text.replace("NAME", name).replace("CLASS", class_name)
