"""The entry point of a store or a rank, whether it was forked or started as ``python -m``.

A rank runs the script as Python itself would, and ends with an ordinary interpreter shutdown. It writes an uncaught
exception to torchrun's error file, so that the job can report it even if the script does not use ``@record``.
"""

import atexit
import contextlib
import functools
import gc
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.job import JobFile
from orch_runtime.api.host import SCRIPT_COPY_VARIABLE, current_secrets, script_path, serve_dumps
from orch_runtime.api.process import ImportHooks, script_program
from orch_torchrun import error_file, inherited_mark, preloading
from orch_torchrun.process import save_votes
from orch_torchrun.process.autosave import Autosave
from orch_torchrun.process.orders import VARIABLE, Order, RankOrder
from orch_torchrun.settings import settings_of

SHUTDOWN_S = 10  # for the interpreter to end after an exception, once the script's exit handlers have run
CANNOT_EXECUTE = 127  # as in a shell


def enter() -> None:
    """Carry out the order in the environment."""
    order = codec.decode(Order, os.environ.pop(VARIABLE))
    if order.store is not None:
        from orch_torchrun.process import store

        store.serve(order.store)
    elif order.rank is not None:
        _run_rank(order.rank)


def _run_rank(order: RankOrder) -> None:
    inherited_mark.put_on(order.mark)
    _redirect(order)
    for number in (signal.SIGUSR1, signal.SIGUSR2):  # the agent's children begin by ignoring these
        if number.name in order.ending_signals and signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    if order.executes:
        _execute([*map(current_secrets().reveal, order.arguments)])
    folder = Path(os.environ["ORCH_JOB_FOLDER"])
    worker = os.environ["ORCH_WORKER"]
    job = codec.decode(JobFile, (folder / "job.json").read_bytes())
    with contextlib.suppress(OSError):  # its stacks are then reported as unknown
        serve_dumps(folder, worker)
    pid = os.getpid()
    path = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    failed: list[Exception] = []
    atexit.register(_limit_shutdown, failed)  # the first one that is registered is the last one that runs
    atexit.register(gc.unfreeze)  # Triton would report the objects that the fork server has frozen as leaks
    with plugins.exporting_if_possible(job.spec, worker, "worker") as flush_telemetry:
        _install_hooks(order, job, flush_telemetry)
        try:
            run = script_program(list(order.arguments))
            preloading.forget_shadowed(sys.path[0])
            run()
        except Exception as error:  # noqa: BLE001 - whatever the script raises ends here
            failed.append(error)  # as in Python, its frames and their models are freed only after the exit handlers
            _drop_own_frames(error)
            if os.getpid() == pid:
                message = f"{type(error).__name__}: {error}"
                text = "".join(traceback.format_exception(error))
                error_file.write(order.error_copy, message, text, time.time())
                error_file.write(path, message, text, time.time(), replaces=False)  # `@record` may have written it
            sys.excepthook(type(error), error, error.__traceback__)
            sys.exit(1)


def _limit_shutdown(failed: list[Exception]) -> None:
    """Have the kernel end a failed rank that deadlocks while it frees its process group, as gloo sometimes does.

    The other ranks would wait for it in their collective. The error file tells the agent why it has failed.
    """
    if failed:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(SHUTDOWN_S)


def _install_hooks(order: RankOrder, job: JobFile, flush_telemetry: Callable[[], None]) -> None:
    """Prepare for saves, and install the step hooks once torch is imported, as it is if this process was forked."""
    imports = ImportHooks()
    folder = settings_of(job.spec).autosave
    is_forked = "torch" in sys.modules
    checks: list[Callable[[], None]] = []
    if is_forked and order.is_first_local:
        checks.append(functools.partial(preloading.warn_of_late_variables, dict(os.environ)))
    if order.world_size > 1 and order.rank == 0 and not folder:
        checks.append(_warn_without_group)
    if folder:
        autosave = Autosave(save_votes.SaveVotes(order, job, flush_telemetry), Path(folder))
        autosave.install(imports.after)
        checks.append(autosave.check_first_step)
    else:
        with contextlib.suppress(OSError):  # the agent has no shared memory
            save_votes.current = save_votes.SaveVotes(order, job, flush_telemetry)

    began_at = time.time()

    def guard_results() -> None:
        from orch_torchrun.process.overwrite_guard import OverwriteGuard

        if save_votes.current is not None:  # `--autosave` chooses the checkpoint itself
            OverwriteGuard(save_votes.current, began_at).install(imports.after)

    def install() -> None:
        from orch_torchrun.process import deepspeed_steps, step_hooks

        if (hooks := step_hooks.install(order, checks)) is not None:
            imports.after("deepspeed", functools.partial(deepspeed_steps.install, hooks))
            if order.generation > 1:
                hooks.after_first_step = guard_results

    # Observe the import of DeepSpeed from its start, because it may be what imports torch.
    imports.after("deepspeed", lambda: None)
    imports.after("torch", install)
    imports.install()


def _warn_without_group() -> None:
    import torch.distributed

    if not torch.distributed.is_initialized():
        print(
            "orch: WARNING: the script makes a step without a process group, so each rank may train a copy of its own: "
            "if it is written for one process, use --nproc-per-node 1",
            file=sys.stderr,
        )


def _redirect(order: RankOrder) -> None:
    for descriptor, path in order.streams.items():
        with contextlib.suppress(OSError):  # a socket cannot be opened by its path
            stream = os.open(path, (os.O_WRONLY if descriptor else os.O_RDONLY) | os.O_NONBLOCK | os.O_NOCTTY)
            os.set_blocking(stream, True)
            os.dup2(stream, descriptor)
            os.close(stream)


def _execute(command: list[str]) -> None:
    """Replace this process with another program, which gets the signal handling that `subprocess` would give it."""
    if os.path.isfile(copy := script_path(command[0])) and SCRIPT_COPY_VARIABLE in os.environ:
        command[0] = copy
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"orch: {command[0]} cannot be executed: {error.strerror}", file=sys.stderr)
        sys.exit(CANNOT_EXECUTE)


def _drop_own_frames(error: Exception) -> None:
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename in (__file__, script_program.__code__.co_filename):
        frames = frames.tb_next
    error.__traceback__ = frames


if __name__ == "__main__":
    from orch_torchrun.process.main import enter as _enter  # not from __main__, which will be the script's

    _enter()
