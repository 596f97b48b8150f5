"""The template of a guard."""

from orch_testing.templates.template import Template

README = """\
# orch-guard-NAME

A guard for orch that skips every step in which a shard's gradient norm is above a limit, or is not finite. It is in
`orch_guard_NAME/plugin.py`.

```console
$ pip install -e . pytest
$ pytest
$ orch run --guard NAME --guard-opt limit=50 train.py
```
"""

PLUGIN = '''\
"""A guard and its hooks. The command line creates the guard too, so this module must not import torch."""

from collections.abc import Mapping, Sequence
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.guard import Action, Guard, StepReport, Verdict
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl


class NormLimit(Guard):
    """Skips steps with large gradients. All workers must agree, so keep whatever changes in `history`."""

    def __init__(self, limit: float) -> None:
        self.limit = limit

    def judge(self, report: StepReport, history: dict[str, Any]) -> Verdict | None:
        for shard in report.shards:
            if not shard.is_finite:
                return Verdict(Action.SKIP, shard.why_not_finite, shard.shard)
            if shard.gradient_norm is not None and shard.gradient_norm > self.limit:
                return Verdict(Action.SKIP, f"the gradient norm is above {self.limit:g}", shard.shard)
        return None


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [Option("limit", float, 1000.0, "largest gradient norm of a shard")]


@hookimpl
def orch_make_guard(options: Mapping[str, OptionValue]) -> Guard:
    limit = float(options["limit"])
    if not limit > 0:
        raise ConfigurationError(f"--guard-opt limit={limit:g}: give a positive number")
    return NormLimit(limit)
'''

TEST = '''\
"""Tests of the guard's verdicts."""

import math

import pytest

from orch_core.contracts.guard import Action, ShardReport, StepReport, Verdict
from orch_core.contracts.ids import GlobalStep, Shard
from orch_guard_NAME.plugin import orch_make_guard


def judge(*norms: float | None) -> Verdict | None:
    shards = [ShardReport(Shard(index), 1 / len(norms), 0.7, norm, {}) for index, norm in enumerate(norms)]
    return orch_make_guard({"limit": 10.0}).judge(StepReport(GlobalStep(0), 64, shards), {})


def test_a_step_within_the_limit_is_kept() -> None:
    assert judge(1.0, 10.0, None) is None


@pytest.mark.parametrize("norm", [10.1, math.inf, math.nan])
def test_a_step_with_one_bad_shard_is_skipped(norm: float) -> None:
    verdict = judge(1.0, norm)
    assert verdict is not None
    assert (verdict.action, verdict.shard) == (Action.SKIP, 1)
'''

TEMPLATE = Template(
    kind="guard",
    noun="guard",
    description="A guard for orch: --guard NAME",
    readme=README,
    modules={"plugin.py": PLUGIN},
    commands=("orch run --guard NAME --guard-opt limit=50 train.py",),
    test=TEST,
)
