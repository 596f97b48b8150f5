"""The probe's access to orch's state in the script's process.

A framework script under plain Python has no such state.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from orch_check.probe.patching import after_import, wrap

if TYPE_CHECKING:
    from orch_check.probe.recorder import Recorder

SEEDS = "orch_runtime.worker.seeds"
PER_SHARD = ("pass", "collate")  # the kinds of seeds that depend on the shard


def observe(recorder: "Recorder") -> None:
    """Patch orch to record values that `run.log` gets outside of passes, and the means of `run.evaluate`."""

    def log(original: Callable[..., None], run: Any, /, **values: Any) -> None:
        original(run, **values)
        if not in_pass():
            recorder.log("run.log", values)

    def iterate(original: Callable[..., Iterator[Any]], evaluation: Any) -> Iterator[Any]:
        yield from original(evaluation)
        recorder.log("run.evaluate", evaluation.means)

    def patch(module: Any) -> None:
        wrap(module.Run, "log", log)
        wrap(module.Evaluation, "__iter__", iterate)

    after_import("orch_runtime.worker.run", patch)


def vary_seeds() -> None:
    """Patch orch to use different seeds for passes and collation, which depend on the shard. Other seeds stay."""

    def seed_of(original: Callable[..., int], *parts: object) -> int:
        return original(*parts, "other") if parts[0] in PER_SHARD else original(*parts)

    after_import(SEEDS, lambda module: wrap(module, "seed_of", seed_of))


def exists() -> bool:
    """Return whether this process is a worker, or has called ``orch.init()``."""
    return _session() is not None


def is_worker() -> bool:
    return exists() and not _session().setting.alone


def in_pass() -> bool:
    """Return whether the script is computing a shard. An optimizer that steps there, as in DiLoCo, is a local one."""
    return exists() and _session().loops.where[1] is not None


def steps_made() -> int:
    """Return the number of steps that the job has made, or -1 outside of training."""
    return int(_session().steps.global_step) if exists() and _session().loops.in_epochs else -1


def step_means() -> Mapping[str, float]:
    """Return the means over the whole batch of what the passes of the last step have logged."""
    return dict(_session().steps.history.means) if steps_made() > 0 else {}


def parameter_names() -> dict[int, str]:
    """Return the names of the prepared parameters, by ``id``."""
    if not exists():
        return {}
    prepared = _session().prepared
    return dict(zip(map(id, prepared.parameters), prepared.names, strict=True))


def has_batch_norm() -> bool:
    return exists() and any(buffer.name.endswith("running_mean") for buffer in _session().prepared.buffers)


def _session() -> Any:
    run = getattr(sys.modules.get("orch_runtime.worker.run"), "_run", None)
    return None if run is None else run._session
