"""The interface for the probe of `orch check` in a script's process. Importing it loads no library.

A framework script under plain Python has no run of orch, and the queries then describe a script that does not train.
"""

import atexit
import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from orch_runtime.worker.internals.import_hooks import ImportHooks

if TYPE_CHECKING:
    from orch_runtime.worker.session import Session

_RUN = "orch_runtime.worker.run"
_PER_SHARD = ("pass", "collate")  # the kinds of seeds that depend on the shard


def report_logged(imports: ImportHooks, report: Callable[[str, Mapping[str, Any]], None]) -> None:
    """Call `report` with the values that `run.log` gets outside of passes, and with the means of `run.evaluate`."""

    def patch() -> None:
        from orch_runtime.worker.loops.evaluation_loop import Evaluation
        from orch_runtime.worker.run import Run

        plain_log, plain_iterate = Run.log, Evaluation.__iter__

        @functools.wraps(plain_log)
        def log(run: Run, /, **values: Any) -> None:
            plain_log(run, **values)
            if not in_pass():
                report("run.log", values)

        def iterate(evaluation: Evaluation) -> Iterator[Any]:
            yield from plain_iterate(evaluation)
            report("run.evaluate", evaluation.means)

        Run.log, Evaluation.__iter__ = log, iterate  # type: ignore[method-assign, assignment]

    imports.after(_RUN, patch)


def report_mistakes(imports: ImportHooks, report: Callable[[str, str], None]) -> None:
    """Call `report` with the name and the message of each mistake of a port that this process notices."""

    def listen() -> None:
        from orch_runtime.worker.diagnostics.port_mistakes import listeners

        listeners.append(lambda mistake: report(mistake.name, mistake.value))

    imports.after(_RUN, listen)


def vary_seeds(imports: ImportHooks) -> None:
    """Use different seeds for passes and collation, which depend on the shard. Other seeds stay."""

    def patch() -> None:
        from orch_runtime.worker import seeds

        plain = seeds.seed_of
        seeds.seed_of = lambda *parts: plain(*parts, "other") if parts[0] in _PER_SHARD else plain(*parts)

    imports.after("orch_runtime.worker.seeds", patch)


@functools.cache
def vary_rounding() -> None:
    """Make this thread's matrix products round differently from now on. Further calls do nothing."""
    from orch_runtime.worker.diagnostics.other_rounding import OtherRounding

    stack = ExitStack()
    stack.enter_context(OtherRounding(0))
    atexit.register(stack.close)


def has_run() -> bool:
    """Return whether this process is a worker, or has called ``orch.init()``."""
    return _session() is not None


def is_worker() -> bool:
    return (session := _session()) is not None and not session.setting.alone


def in_pass() -> bool:
    """Return whether the script is computing a shard. An optimizer that steps there, as in DiLoCo, is a local one."""
    return (session := _session()) is not None and session.loops.where.shard is not None


def steps_made() -> int:
    """Return the number of steps that the job has made, or -1 outside of training."""
    return int(session.steps.global_step) if (session := _session()) and session.loops.position.in_epochs else -1


def step_means() -> Mapping[str, float]:
    """Return the means over the whole batch of what the passes of the last step have logged."""
    return dict(session.steps.history.means) if (session := _session()) and steps_made() > 0 else {}


def parameters() -> list[Any]:
    """Return the prepared parameters, including frozen ones."""
    return [*session.prepared.parameters] if (session := _session()) else []


def parameter_names() -> dict[int, str]:
    """Return the names of the prepared parameters, by ``id``."""
    return dict(session.prepared.name_of) if (session := _session()) else {}


def buffer_names() -> list[str]:
    return [buffer.name for buffer in session.prepared.buffers] if (session := _session()) else []


def _session() -> "Session | None":
    run = getattr(sys.modules.get(_RUN), "_run", None)
    return None if run is None else run._session
