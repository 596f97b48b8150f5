"""The template of a gradient sync strategy."""

from orch_testing.templates.template import Template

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
Install orch's all-reduce plugin too, whose routes a strategy uses unless it has its own.
"""

PLUGIN = '''\
"""The plugin's hooks. The command line imports this module too, so torch is imported only to create a strategy."""

from __future__ import annotations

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
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync:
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
"""The conformance tests that every strategy must pass, and an example of a test of your own."""

import torch

from orch_core.testing.sync import SyncSuite, random_gradients
from orch_sync_NAME.strategy import CLASS


class TestCLASS(SyncSuite):
    most_sent = None  # set this to limit the traffic, as a fraction of what all-reduce sends

    def make(self) -> CLASS:
        return CLASS(ratio=0.1)

    def test_the_result_points_in_the_direction_of_the_mean_gradient(self) -> None:
        draw = random_gradients(self.shapes)
        total = torch.zeros(())
        for shard in range(self.shards):  # the buckets begin with the model's last parameter
            total = total + torch.cat([grad.flatten() for grad in reversed(draw(0, shard)) if grad is not None])
        first_step = torch.cat(self.alone()[0])
        assert torch.cosine_similarity(first_step, total, dim=0) > 0.1
'''

TEMPLATE = Template(
    kind="sync",
    noun="strategy",
    description="A gradient sync strategy for orch: --sync NAME",
    readme=README,
    modules={"strategy.py": STRATEGY, "plugin.py": PLUGIN},
    commands=("orch plugins check sync:NAME", "orch run --sync NAME train.py"),
    test=TEST,
    dependencies=("orch-core>=0.2.0,<0.3", "torch>=2.9"),
)
