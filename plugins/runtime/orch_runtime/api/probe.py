"""The interface through which `orch check` observes training from inside a script's process.

Importing this module loads no library. The script may use a framework such as Lightning and run under plain Python,
without orch. The query functions here then answer as if training had not begun.
"""

from __future__ import annotations

import atexit
import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING, Any

from orch_runtime.worker.internals.import_hooks import ImportHooks

if TYPE_CHECKING:
    from orch_runtime.worker.script_api.session import Session

_RUN = "orch_runtime.worker.script_api.run"
_PER_SHARD = ("pass", "collate")  # the kinds of seeds that depend on the shard


def report_logged(imports: ImportHooks, report: Callable[[str, Mapping[str, Any]], None]) -> None:
    """Patch `run.log` and `run.evaluate`, so that they also pass their values to `report`.

    `report` receives the name of the method and a mapping of metric names to values. For `run.evaluate`, the values are
    the means over the whole evaluation. Calls of `run.log` during a forward or backward pass are not reported.
    """

    def patch() -> None:
        from orch_runtime.worker.loops.evaluation_loop import Evaluation
        from orch_runtime.worker.script_api.run import Run

        plain_log = Run.log
        plain_iterate = Evaluation.__iter__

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
    """Call `report` with the name and message of each mistake detected in how the script was ported to orch."""

    def listen() -> None:
        from orch_runtime.worker.diagnostics.port_mistakes import listeners

        listeners.append(lambda mistake: report(mistake.name, mistake.value))

    imports.after(_RUN, listen)


def report_passes(imports: ImportHooks, report: Callable[[], None]) -> None:
    """Call `report` whenever this worker has computed a shard of a training step."""
    _call_before(imports, "orch_runtime.worker.loops.passes", "Passes.end", report)


def report_training_end(imports: ImportHooks, ended: Callable[[], None], left: Callable[[], None]) -> None:
    """Register two callbacks for the ways in which the script's epoch loop can end.

    The callback `ended` runs when the job's training ends. The callback `left` runs when the script exits the loop
    early, with a `break` or an exception.
    """
    _call_before(imports, "orch_runtime.worker.loops.epoch_loop", "Epochs._end", ended)
    _call_before(imports, "orch_runtime.worker.loops.epoch_loop", "Epochs._leave_early", left)


def restrict_optimizer_reads(imports: ImportHooks) -> None:
    """Apply the rules for reading sharded optimizer state even on a worker that holds all of it, as one of two does."""

    def patch() -> None:
        from orch_runtime.worker.servers.optimizer_state_reader import StateReader

        StateReader.defers = lambda self: is_worker()  # type: ignore[method-assign]

    imports.after(_RUN, patch)


def end_training() -> None:
    """End training after the most recently applied step, as ``run.epochs(steps=...)`` would."""
    if session := _session():
        session.loops.position.max_steps = session.steps.global_step


def exit_script() -> None:
    """End the training and the process of a stopped worker, without the script's `finally` blocks and exit handlers."""
    from orch_runtime.worker.loops.epoch_loop import Epochs

    session = _session()
    assert session is not None
    Epochs(session.loops.batch_loop, 0, (0, 0))._end()  # only the script has the iterable of its loop
    session.exit_script()


def unobserved_files() -> AbstractContextManager[None]:
    """Return a context manager in which orch does not track written files as output of the training script."""
    if not has_run():
        return nullcontext()
    from orch_runtime.worker.outputs.file_events import unobserved

    return unobserved()


def disown_seeds(seed: int) -> None:
    """Keep the seeds that the caller has derived from the job's `seed` from counting as the script's own.

    Call this under plain Python when torch has just been imported and seeded.
    """
    from orch_runtime.worker.internals import seed_calls

    derived = {seed_calls.TORCH: str(seed), seed_calls.PYTHON: str(seed), seed_calls.NUMPY: str(seed >> 32)}
    own = seed_calls.so_far().items() - derived.items()
    seed_calls.watch()
    seed_calls.given.update(own)


def vary_seeds(imports: ImportHooks) -> None:
    """Make each shard use different random seeds than in a normal run.

    This affects the forward pass, the backward pass and the collation of samples. All other seeds are unchanged.
    """

    def patch() -> None:
        from orch_runtime.worker.data import seeds

        plain = seeds.seed_of
        seeds.seed_of = lambda *parts: plain(*parts, "other") if parts[0] in _PER_SHARD else plain(*parts)

    imports.after("orch_runtime.worker.data.seeds", patch)


@functools.cache
def vary_rounding() -> None:
    """Make this thread's matrix products have different rounding errors than they normally have in PyTorch.

    The effect lasts until the process exits. Calling this function again does nothing.
    """
    from orch_runtime.worker.diagnostics.other_rounding import OtherRounding

    stack = ExitStack()
    stack.enter_context(OtherRounding(0))
    atexit.register(stack.close)


def has_run() -> bool:
    """Return whether orch is active here, either because this process is a worker or through ``orch.init()``."""
    return _session() is not None


def is_worker() -> bool:
    return (session := _session()) is not None and not session.setting.alone


def has_own_loop() -> bool:
    """Return whether the script trains with ``orch.init()``, and not through a framework."""
    return (session := _session()) is not None and session.uses_own_api


def is_asked_to_stop() -> bool:
    """Return whether this worker has learned that the user has asked the job to stop, with `orch stop`."""
    return (session := _session()) is not None and session.steps._stepper.requests.stop


def is_stopped() -> bool:
    """Return whether a stop of the job is ending this worker's script."""
    return (session := _session()) is not None and session.loops.position.is_stopped


def epoch() -> int:
    return session.loops.position.epoch if (session := _session()) else 0


def samples_read() -> int | None:
    """Return the number of samples in all of the job's steps so far, or None outside of training."""
    return session.steps.cursor.samples if (session := _session()) and steps_made() >= 0 else None


def result_warnings() -> list[str]:
    """Return the warnings that workers have so far issued about the job's result.

    These are the warnings that orch lists in the summary at the end of a job.
    """
    if (session := _session()) is None:
        return []
    from orch_runtime.protocol.leader.decisions import WARNING, is_warning

    return [name.partition(WARNING)[2] for name in session.decisions._known if is_warning(name)]


def in_pass() -> bool:
    """Return whether the script is in the forward or backward pass of a shard.

    Callers use this to recognize an optimizer that steps within one shard's computation, like DiLoCo's inner optimizer.
    """
    return (session := _session()) is not None and session.loops.where.shard is not None


def steps_made() -> int:
    """Return the number of steps that the job has made, or -1 outside of training."""
    return int(session.steps.global_step) if (session := _session()) and session.loops.position.in_epochs else -1


def step_means() -> Mapping[str, float]:
    """Return the values logged in the last step's passes, averaged over the global batch."""
    return dict(session.steps.history.means) if (session := _session()) and steps_made() > 0 else {}


def parameters() -> list[Any]:
    """Return the parameters of the models that the script has registered with orch, including frozen ones."""
    return [*session.prepared.parameters] if (session := _session()) else []


def parameter_names() -> dict[int, str]:
    """Map the ``id`` of each model parameter that the script has registered with orch to the parameter's name."""
    return dict(session.prepared.name_of) if (session := _session()) else {}


def buffer_names() -> list[str]:
    return [buffer.name for buffer in session.prepared.buffers] if (session := _session()) else []


def _call_before(imports: ImportHooks, module: str, method: str, report: Callable[[], None]) -> None:
    """Patch a method so that the callback `report` runs before each call of it.

    `method` has the form "Class.name", and must take no argument except `self`. The patch is applied once `module`,
    which defines the class, has been imported.
    """
    class_name, name = method.split(".")

    def patch() -> None:
        owner = getattr(sys.modules[module], class_name)
        plain = getattr(owner, name)

        def reporting(instance: object) -> None:
            report()
            plain(instance)

        setattr(owner, name, reporting)

    imports.after(module, patch)


def _session() -> Session | None:
    run = getattr(sys.modules.get(_RUN), "_run", None)
    return None if run is None else run._session
