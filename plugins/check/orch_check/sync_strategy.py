"""Detection of sync strategies that compress gradients, which `orch check` considers in its report."""

from collections.abc import Sequence

from orch_core import plugins
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec


def may_compress(name: str | None, options: Sequence[str]) -> bool:
    """Return whether the strategy of `--sync` and `--sync-opt` may compute anything but the mean in full precision."""
    if not name and not options:
        return False  # creating the default strategy would only cost the import of torch
    pairs = {key: value for key, _, value in (option.partition("=") for option in options)}
    try:
        strategy = plugins.installed().make_sync(name or JobSpec(JobName("")).sync, pairs)
    except OrchError:
        return True  # the check's first job fails for the same reason, and its report says why
    return not strategy.is_mean or strategy.adds_bfloat16
