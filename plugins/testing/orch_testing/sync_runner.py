"""The program that runs the sync conformance suite without pytest, for `orch plugins check`."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from orch_core import plugins
from orch_core.contracts.errors import OrchError, StrategyError
from orch_core.contracts.job import DEFAULT_BUCKET_BYTES
from orch_core.contracts.sync import GradientSync
from orch_testing import check_runner
from orch_testing.check_runner import Blocked, Check, Message, Request
from orch_testing.sync import SyncSuite, traffic
from orch_testing.sync_routes import describe_traffic
from orch_testing.sync_rules import RuleBroken, author_of
from orch_testing.violations import Broken

LIMIT_S = 30.0  # per check, which normally takes a second or two
PREREQUISITES = ("test_reduce_keeps_the_rules", "test_its_routes_are_valid")  # later checks would repeat their failure
BY_BUCKET = (
    f"the result depends on how the model is divided into buckets (of {DEFAULT_BUCKET_BYTES >> 20} MiB in a job): if "
    f"reduce needs the whole gradient, set whole_gradient = True"
)


class Suite(SyncSuite):
    """The sync conformance suite for a strategy factory that is chosen at run time."""

    def __init__(self, make: Callable[[], GradientSync[Tensor]]) -> None:
        self.make = make  # type: ignore[method-assign]


def check(make: Callable[[], GradientSync[Tensor]], limit_s: float = LIMIT_S) -> Iterator[Message]:
    """Run the conformance checks on a strategy, and yield the messages that :mod:`.check_runner` describes."""
    suite = Suite(make)
    checks = [
        Check(shown, getattr(suite, test), is_essential=test in PREREQUISITES)
        for test, shown in check_runner.tests_of(SyncSuite).items()
        if test != "test_it_sends_as_little_as_it_says"  # an installed strategy declares no limit
    ]
    has_passed = yield from check_runner.run_checks(checks, limit_s, partial(_explain, author_of(make()), limit_s))
    if has_passed:
        yield {"begins": "comparing one bucket with several"}
        if note := _bucket_note(suite):
            yield {"note": note}
        yield {"begins": "measuring what it sends"}
        if note := describe_traffic(make()):
            yield {"note": note}
        yield {"sent": traffic(make)}


def _bucket_note(suite: Suite) -> str:
    """Return a note if the strategy's result depends on the division of the model into buckets, or else ""."""
    try:
        return BY_BUCKET if suite.make().deterministic and suite.depends_on_buckets() else ""
    except StrategyError as error:
        return f"reduce fails with very small or large gradients, or with a single bucket: {error}"


def _explain(author: str, limit_s: float, error: BaseException) -> Sequence[Broken]:
    """Return the rule violations that a failed test has found in the package `author`."""
    if isinstance(error, RuleBroken):
        return error.broken
    line = check_runner.line_at_fault(error, author)
    if isinstance(error, Blocked):
        return [Broken(f"reduce hangs: it has not come back for {limit_s:g} s", line)]
    return [Broken(str(error) or type(error).__name__, line)]


def _check_installed(request: Request) -> Iterator[Message]:
    make = partial(plugins.installed().make_sync, request.target, request.options)
    try:
        make()
    except OrchError as error:
        yield {"refused": str(error)}
    else:
        yield from check(make, request.limit_s)


if __name__ == "__main__":
    torch.set_num_threads(1)
    check_runner.serve(_check_installed)
