"""A worker's entry point: ``python -m orch_runtime.worker.main SCRIPT [ARGS...]`` or ``-m MODULE [ARGS...]``.

The script runs in the main thread, as it would under plain Python. A background thread, the *control thread*,
communicates with the rest of the job. When the script ends, the worker reports the outcome and exits with one of these
codes: 0 (success), 1 (an error in the script), 2 (a configuration error), 75 (the leader has removed the worker from
the view) or 130 (KeyboardInterrupt). If its accelerator has failed, the process aborts instead.
"""

import atexit
import logging
import multiprocessing.util
import os
import signal
import socket
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cache, partial

from orch_core import failpoints, plugins
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.job import CodeVersion
from orch_runtime.local import (
    code_archive,
    error_report,
    installed_program,
    known_secrets,
    local_ranks,
    setenv_race,
    stack_dumps,
    step_journal,
)
from orch_runtime.local import lifeline as lifelines
from orch_runtime.local.crash_note import write_join_problem
from orch_runtime.local.own_code import PACKAGES
from orch_runtime.local.shared_memory import attach
from orch_runtime.local.telemetry_ring import share_with_agent
from orch_runtime.protocol.worker.member import is_failure
from orch_runtime.worker.devices import device_errors
from orch_runtime.worker.failures import script_errors
from orch_runtime.worker.failures.device_guard import DeviceGuard
from orch_runtime.worker.internals import import_effects, split_by_rank
from orch_runtime.worker.internals.import_hooks import ImportHooks
from orch_runtime.worker.process import journal, leftover_threads
from orch_runtime.worker.process.settings import WorkerSettings, read_settings
from orch_runtime.worker.script_api import missing_init
from orch_runtime.worker.script_api.run import attach as attach_run
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.user_code.script_loader import program
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.control_thread import ControlThread, ExitProcess
from orch_runtime.worker.view.local_rank_thread import LocalRankThread
from orch_runtime.worker.view.lockstep_bridges import FirstRankBridge, OtherRankBridge
from orch_runtime.worker.view.shutdown import ignore_signal

LINGER_S = 5.0  # for the threads and exit handlers of a script that has failed
FLUSH_S = 0.2
NO_FALLBACK = (
    "orch: --recut-after has cut the batch into {shards} larger shards instead of {full}, and no other worker could "
    "continue from this point: resume the job without that option, and with --shards {full}"
)

Control = ControlThread | LocalRankThread

logger = logging.getLogger(__name__)


def main(argv: Sequence[str]) -> int:
    """Run the script as a worker and return the exit code.

    The call may never return, because the background thread that talks to the coordinators can end the process.
    """
    try:
        setting = _with_program(read_settings(), argv)
        failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), f"{setting.worker}.{setting.local_rank}")
    except ConfigurationError as error:
        print(f"orch: {error}", file=sys.stderr, flush=True)
        return 2
    _configure_logging()
    guard = DeviceGuard(setting.slot, setting.devices, os.environ)
    guard.select()
    setting = replace(setting, devices=guard.brief)
    _hold_lifeline()
    _share_journal(setting)
    _serve_stacks(setting)
    setenv_race.make_safe()
    ranks = local_ranks.connect(
        setting.local_rank, setting.spec.procs_per_worker, setting.local_address, setting.local_exits
    )
    with _exporting(setting) as flush:
        bridge, control = _start_control(setting, ranks, lambda code, reason: leave(setting, code, reason, flush))
        if setting.folder is not None:
            bridge.note_join_problem = partial(write_join_problem, setting.folder / "notes", setting.process)
        session = Session(setting, bridge, guard)
        if ranks.size > 1:
            session.failure_save.start()
        _set_rank_variables(setting, guard)
        attach_run(session)
        session.exit_script = partial(_exit_script, control, session, flush)
        code = _execute(setting, control, session, bridge, argv)
        _conclude(setting, control, code)
    return code


def _conclude(setting: WorkerSettings, control: Control, code: int) -> None:
    """Prepare this process to exit after its script has ended with the exit code `code`.

    This updates the worker's final report. After a success, it waits for the worker's other processes, and the script's
    threads and exit handlers may finish. After a failure they get only a few seconds, because the job is ending.
    """
    if isinstance(control, ControlThread):
        control.update_exit_report()
    if code:
        timer = threading.Timer(LINGER_S, os._exit, (code,))
        timer.name = "orch-linger"
        timer.daemon = True
        timer.start()
    else:
        local_ranks.current().await_exits()
        leftover_threads.watch(lambda why: leave(setting, 1, why, flush=lambda: None))


def _exit_script(control: Control, session: Session, flush: Callable[[], None]) -> None:
    """End the process with exit code 0 while the script is still running.

    The script's `finally` blocks and exit handlers are skipped, because they might write files that only the main
    worker should write.
    """
    session.outputs.stop()
    session.settle()
    _conclude(session.setting, control, 0)
    flush()
    _end_now([0])


def _with_program(setting: WorkerSettings, argv: Sequence[str]) -> WorkerSettings:
    """Return `setting`, updated with the code version and the script arguments that this process actually runs.

    `setting` describes how the job was started, and `orch update` may have changed the code or arguments since then.
    """
    if not (version := os.environ.get(code_archive.VERSION_VARIABLE)):
        return setting
    args = tuple(argv[2 if setting.spec.module else 1 :])
    return replace(setting, spec=replace(setting.spec, code=codec.decode(CodeVersion, version), args=args))


def activate_integrations(session: Session) -> None:
    """Arrange for each installed framework plugin to be activated when the script imports its framework.

    So scripts need no change, and never load a plugin that they do not use. If the framework is already imported, its
    plugin is activated now. The script may also be a command of an installed package that depends on the framework. The
    plugin is then told the name of that package now.

    This also seeds the random generators. A script for a framework does not call ``orch.init()``, yet all workers must
    build the same model. If the script sets a seed of its own later, that seed takes effect as usual.
    """
    imports = ImportHooks()
    installed = plugins.installed()
    installed_script = installed_program.find(session.setting.spec.script, is_module=session.setting.spec.module)
    session.seed_all()
    for name in dict.fromkeys(plugin.name for plugin in installed.available() if plugin.kind == missing_init.KIND):
        if installed_script is not None and name in installed_script.requirements:
            installed.prepare_program(name, installed_script.package)
        imports.after(name, partial(installed.integrate, name, imports.after))
    split_by_rank.install(imports.after)
    if not (session.is_main or session.setting.spec.per_worker_batches):
        session.trackers.install(imports.after)
    imports.install()


def _exporting(setting: WorkerSettings) -> AbstractContextManager[Callable[[], None]]:
    """Return a context manager that exports this worker's telemetry while it is active.

    If the worker has several processes, only the first one exports, on behalf of the whole worker.
    """
    if setting.local_rank:
        return plugins.exporting(None)
    return plugins.exporting_if_possible(setting.spec, setting.worker, "worker")


def _start_control(
    setting: WorkerSettings, ranks: local_ranks.LocalRanks, exit_process: ExitProcess
) -> tuple[ControlBridge, Control]:
    """Start the background thread that handles this process's communication with the job.

    Returns the object through which the script's thread talks to that thread, and the thread itself.
    """
    if ranks.rank:
        replica = OtherRankBridge(setting.spec, ranks)
        thread = LocalRankThread(setting, replica, ranks, exit_process)
        thread.start(_signals())
        ranks.gather("listening", thread.port)
        return replica, thread
    bridge = ControlBridge.of(setting.spec) if ranks.size == 1 else FirstRankBridge(setting.spec, ranks)
    control = ControlThread(setting, bridge, exit_process, tuple(ranks.gather("listening", 0)[1:]))
    control.start(_signals())
    return bridge, control


def _configure_logging() -> None:
    """Give the loggers of orch and its plugins their own handler.

    The root logger is left to the script, because `logging.basicConfig` does nothing once it has been configured.
    """
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    level = os.environ.get("ORCH_LOG", "WARNING").upper()
    for name in {*PACKAGES, *(plugin.package for plugin in plugins.installed().available())}:
        package_logger = logging.getLogger(name)
        package_logger.handlers = [handler]
        package_logger.propagate = False
        package_logger.setLevel(level)


def _set_rank_variables(setting: WorkerSettings, guard: DeviceGuard) -> None:
    """Set the environment variables RANK and LOCAL_RANK.

    Some scripts use them to decide which process writes files and which device to use. WORLD_SIZE is not set, because
    orch divides the work, not the script. Libraries that saw WORLD_SIZE would also expect a process group.
    """
    rank = setting.place * setting.spec.procs_per_worker + setting.local_rank
    os.environ["RANK"] = str(rank)
    os.environ["LOCAL_RANK"] = str(rank if guard.index is None else guard.index)
    import_effects.update_ranks()


def _hold_lifeline() -> None:
    """Lock the robust mutex through which the agent detects this process's death.

    Call this in the main thread, which ends only with the process.
    """
    path = os.environ.pop(lifelines.VARIABLE, "")
    if not path:
        return
    try:
        lifelines.hold(path)
    except OSError as error:
        logger.warning("event=no-lifeline why=%r", str(error))  # the agent detects a death a little later


def _share_journal(setting: WorkerSettings) -> None:
    """Put this worker's record of its steps into shared memory, from which the agent exports it as telemetry."""
    path = os.environ.pop(step_journal.VARIABLE, "")
    if not path or setting.local_rank:
        return
    try:
        journal.STEPS.share(attach(path, step_journal.SIZE))
        journal.STEPS.open()
        share_with_agent(path)
    except OSError as error:
        logger.warning("event=no-journal why=%r", str(error))  # charts will lack this worker's steps


def _serve_stacks(setting: WorkerSettings) -> None:
    if setting.folder is None:
        return
    try:
        stack_dumps.serve(setting.folder, setting.process)
    except OSError as error:
        logger.warning("event=no-stacks why=%r", str(error))


def leave(setting: WorkerSettings, code: int, reason: str, flush: Callable[[], None]) -> None:
    """Flush telemetry and end the process at once with the exit code `code`.

    A background thread calls this, so the script's `finally` blocks do not run. If `code` indicates a failure, the text
    `reason` is first saved in the job's folder and printed. A worker without such a folder does neither.
    """
    if is_failure(code) and setting.folder is not None:
        reason = known_secrets.redact(reason)
        failure = Failure(
            setting.worker, "configuration" if code == 2 else "orch", reason, exit_code=code, at=time.time()
        )
        script_errors.write_failure(setting.folder, failure)
        os.write(2, error_report.with_heading(setting.process, f"orch: {reason}").encode(errors="backslashreplace"))
    flush()
    os._exit(code)


def _execute(
    setting: WorkerSettings, control: Control, session: Session, bridge: ControlBridge, argv: Sequence[str]
) -> int:
    try:
        if setting.spec.integrations:
            activate_integrations(session)
        run = program(argv)
        with session.outputs.watched(), missing_init.refused(session):
            try:
                run()
            except SystemExit as error:
                if error.code not in (None, 0, False):
                    raise
        session.settle()
        local_ranks.current().gather("the end of the script", None)
    except KeyboardInterrupt:
        session.loops.guard.has_failed = True
        return 130
    except BaseException as error:  # noqa: BLE001 - whatever the script raises ends here
        session.loops.guard.has_failed = True
        _hand_over_state(session, bridge, error)
        return _fail(setting, control, session, error)
    return 0


def _hand_over_state(session: Session, bridge: ControlBridge, error: BaseException) -> None:
    """Keep this worker alive after it has run out of memory, so that others can copy its training state.

    This applies only if the job can recover from `error` by splitting batches into more, smaller shards. The call then
    blocks until this worker is replaced. In all other cases it returns at once.
    """
    with bridge as stepper:
        can_fall_back = stepper.can_fall_back
        plan = stepper.plan
    if not (can_fall_back and device_errors.is_lack_of_memory(error)):
        return
    traceback.clear_frames(error.__traceback__)  # they hold the activations
    session.steps.data_position.note_failure(error)
    steps = session.steps
    if not steps.data_position.is_in_pass or (plan is not None and steps.lone_writer() is None):
        error.add_note(NO_FALLBACK.format(shards=stepper.shards, full=stepper.requests.full_shards))
        return
    print(f"orch: {type(error).__name__} in step {steps.global_step}: {error}", file=sys.stderr, flush=True)
    session.reporter.note(None)
    steps.fall_back()


def _fail(setting: WorkerSettings, control: Control, session: Session, error: BaseException) -> int:
    if local_ranks.current().has_lost_a_rank():  # which a collective reports as an exception
        lost = local_ranks.current().await_kill("this line")
        if not isinstance(error, LoopError):
            error.add_note(f"orch: the likely cause is that {lost}")
    if session.guard is not None:
        session.guard.exit_if_at_fault(error)
    at = time.time()
    script_errors.add_hints(error, session.loops.where)
    failure = script_errors.report(error, session.loops.where, setting, at)
    if setting.folder is not None:
        script_errors.write_failure(setting.folder, failure)
    if isinstance(error, SystemExit) and isinstance(error.code, str):
        print(error.code, file=sys.stderr)
    print(error_report.with_heading(setting.process, script_errors.shown(failure)), end="", file=sys.stderr, flush=True)
    session.save_before_failing(error, lambda: control.fail(failure))
    time.sleep(FLUSH_S)
    return failure.exit_code


# ---------------------------------------------------------------- signals and the end


def _signals() -> socket.socket:
    """Install a SIGTERM handler, and return a socket that receives the number of each incoming signal.

    A background thread reads that socket, so the worker can react even while the script is in a long C call. If the
    script installs its own handler, that one replaces orch's and is called as usual.
    """
    reader, writer = socket.socketpair()
    for end in (reader, writer):
        end.setblocking(False)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGTERM, ignore_signal)
    _ends.append(writer)
    return reader


_ends: list[socket.socket] = []


def _end_now(codes: list[int]) -> None:
    """Flush the output and exit at once, skipping the C++ destructors of threaded libraries, which may hang.

    This is the last exit handler to run, so it calls those that Python's own modules have registered before it.
    """
    weakref.finalize._exitfunc()  # type: ignore[attr-defined]  # removes this process's temporary folders
    multiprocessing.util._exit_function()  # type: ignore[attr-defined]  # ends child processes, and removes semaphores
    logging.shutdown()  # flushes handlers that buffer their records
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(codes[0] if codes else 1)


@cache
def prepare_exit() -> list[int]:
    """Register an `atexit` handler that ends the process immediately, without running C++ destructors.

    Returns an empty list, to which the caller appends the exit code for the handler to use. Python runs handlers in
    reverse order, so those that were registered before this call will not run.
    """
    codes: list[int] = []
    atexit.register(_end_now, codes)
    return codes


def enter(argv: Sequence[str] | None = None) -> None:
    """Run the worker as a program and exit with its exit code."""
    codes = prepare_exit()
    codes.append(main(sys.argv[1:] if argv is None else argv))
    sys.exit(codes[0])


if __name__ == "__main__":
    from orch_runtime.worker.main import enter as _enter  # not from __main__, which will be the script's

    _enter()
