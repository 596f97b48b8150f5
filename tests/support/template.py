"""The template process, from which :mod:`tests.support.warm` forks new processes.

Like a job's fork server (:mod:`orch_runtime.worker.fork_server.server`), the template has one thread and no network
connection. It forks in the same way, so that the new process is a child of the requester.
"""

import atexit
import ctypes
import fcntl
import gc
import io
import json
import multiprocessing.process
import os
import signal
import site
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from orch_runtime.local import code_archive, proc, setup_files, user_signals
from orch_runtime.worker.fork_server import forking
from orch_runtime.worker.fork_server import server as fork_server
from orch_runtime.worker.internals.fork_as_sibling import clone
from orch_runtime.worker.user_code import script_loader
from orch_testing import netns
from orch_testing.die_with_parent import end_with_parent
from tests.support import warm

#: What orch's processes and most scripts import, if it is there.
IMPORTED = (
    *(
        "orch_runtime.agent.agent",
        "orch_runtime.cli.commands.run",
        "orch_runtime.frontend.output.display",
        "orch_runtime.coordinator.main",
    ),
    *("orch_runtime.frontend.code_pinning", "orch_runtime.frontend.output.job_outcome", "orch_runtime.plugin"),
    *("orch_runtime.frontend.resume.checkpoint_choice", "orch_runtime.local.own_packages", "orch_guard.default_guard"),
    *("orch_consensus_raft.replica", "orch_sync_allreduce.strategy", "orch_checkpoint_local.store"),
    *("orch_runtime.cli.commands.checkpoint", "orch_runtime.cli.commands.status", "orch_runtime.cli.job_client"),
    *("cryptography.hazmat.backends.openssl", "cryptography.hazmat.primitives.serialization"),
    *("cryptography.x509", "encodings.idna", "packaging.requirements", "rich.console", "rich.table"),
)
UNFLUSHED = 120  # Python's exit code if its output cannot be written
CODE_VARIABLES = (code_archive.VARIABLE, code_archive.VERSION_VARIABLE, setup_files.VARIABLE)


def enter() -> NoReturn:
    """Import the common modules and serve fork requests. Each forked process then runs its command."""
    control = socket.socket(fileno=int(sys.argv[1]))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])  # Ctrl-C is for who is forked
    fork_server.import_optimizers()
    os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # a process with threads cannot be forked
    gc.disable()
    for name in (*IMPORTED, *" ".join(sys.argv[2:]).split()):
        import_module(name)
    del os.environ["JE_ARROW_MALLOC_CONF"]
    gc.collect()
    gc.freeze()
    gc.enable()
    control.send(forking.unfit().encode() or b"ready")
    run(serve(control))


def serve(control: socket.socket) -> Sequence[str]:
    """Fork a process for each request until `control` closes. Return only in the new processes, with their command."""
    while True:
        data, fds, _, _ = socket.recv_fds(control, 16, 64, socket.MSG_CMSG_CLOEXEC)
        if not data:
            os._exit(0)
        if clone() == 0:
            control.close()
            return _become(fds)
        for fd in fds:
            os.close(fd)


def run(command: Sequence[str]) -> NoReturn:
    """Run a Python command line in this process, and exit as the interpreter would."""
    flags, words = warm.split_flags(command)
    safe = "-P" in flags
    _set_flags(safe_path=safe, utf8_mode=int(os.environ.get("PYTHONUTF8", sys.flags.utf8_mode)))
    sys.orig_argv = list(command)
    code = 0
    try:
        pinned = {name: os.environ.pop(name) for name in CODE_VARIABLES if name in os.environ}  # not meant for Python
        program = script_loader.program(words)
        os.environ.update(pinned)
        if safe:
            del sys.path[0]
        program()
    except SystemExit as error:
        code = _code_of(error)
    except BaseException as error:
        error.__traceback__ = _below(error.__traceback__, 2)
        sys.excepthook(type(error), error, error.__traceback__)
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    _end(code)


def _end(code: int) -> NoReturn:
    """Exit with `code`, or by the signal `-code` if it is negative.

    Python's objects are not finalized: that would copy the memory shared with the template, which costs more than
    everything else.
    """
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            code = UNFLUSHED
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def _code_of(error: SystemExit) -> int:
    if error.code is None or isinstance(error.code, int):
        return (error.code or 0) & 0xFF
    print(error.code, file=sys.stderr)
    return 1


def _below(trace: TracebackType | None, frames: int) -> TracebackType | None:
    """Return the traceback without its outermost `frames` frames, which belong to the test harness."""
    return trace if trace is None or frames == 0 else _below(trace.tb_next, frames - 1)


def _become(fds: Sequence[int]) -> Sequence[str]:
    """Set up a newly forked process as its order specifies, and return the command to run."""
    written, folder, *others = fds
    os.fchdir(folder)
    os.close(folder)
    with open(written, "rb") as file:
        file.seek(0)
        order = warm.Order(**json.load(file))
    told = _place(others, order.numbers)
    if order.ends_with_parent:
        end_with_parent()
    if os.getppid() != order.parent:
        os._exit(1)
    if order.network:
        netns.enter(order.network)
    if order.leads_session:
        os.setsid()
    if order.leads_group:
        os.setpgid(0, 0)
    if order.is_wrapped:
        user_signals.ignore()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    if order.starts_jobs:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork() == 0:
            ours.close()
            os.close(told)
            return _serve_parent(theirs, order)
        theirs.close()
        warm.install(warm.Template(ours))
    if order.environment.get("PYTHONPATH") != os.environ.get("PYTHONPATH"):
        sys.path[:0] = order.environment["PYTHONPATH"].split(os.pathsep)
    forking.adapt(order.environment)
    site.USER_BASE = site.USER_SITE = None  # they are computed again from the new environment
    _show(order)
    _open_streams(order.environment, "-u" in warm.split_flags(order.command)[0])
    forking.renew()
    multiprocessing.process.ORIGINAL_DIR = os.getcwd()  # type: ignore[attr-defined]
    os.write(told, str(os.getpid()).encode())
    os.close(told)
    return order.command


def _place(fds: Sequence[int], numbers: Sequence[int]) -> int:
    """Move all descriptors but the first to `numbers`, and return the new number of the first."""
    least = max(numbers) + 1
    told, *given = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, least) for fd in fds]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(given, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)
    return told


def _serve_parent(control: socket.socket, order: warm.Order) -> Sequence[str]:
    """Act as the parent's private template, detached from the job's session and descriptors."""
    os.setsid()
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in order.numbers:
        os.dup2(nothing, number)
    os.close(nothing)
    return serve(control)


def _show(order: warm.Order) -> None:
    """Overwrite the memory behind /proc/PID/cmdline and environ, after moving the live environment out of it."""
    for name, value in os.environ.items():
        os.putenv(name, value)
    numbers = proc.fields(Path("/proc/self/stat").read_bytes())[proc.ARGUMENTS]
    arguments, arguments_end, environment, environment_end = map(int, numbers)
    forking.write_words(arguments, arguments_end, order.command)
    forking.write_words(environment, environment_end, [f"{k}={v}" for k, v in order.environment.items()])


def _open_streams(environment: Mapping[str, str], has_flag_u: bool) -> None:
    """Reopen stdin, stdout and stderr as the interpreter does at startup."""
    encoding, _, errors = environment.get("PYTHONIOENCODING", "").partition(":")
    unbuffered = has_flag_u or bool(environment.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 0 if number and unbuffered else -1
        file: Any = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        getattr(file, "raw", file).name = f"<{name}>"
        stream: Any = io.TextIOWrapper(
            file,
            encoding or old.encoding,
            old.errors if number == 2 else errors or old.errors,
            newline="\n",
            line_buffering=not unbuffered and (file.isatty() or number == 2),
            write_through=unbuffered,
        )
        stream.mode = "w" if number else "r"
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _set_flags(**flags: int) -> None:
    """Patch the read-only `sys.flags`, which Python passes on to the processes that it starts."""
    names = type(sys.flags).__match_args__
    for name, value in flags.items():
        place = ctypes.c_ssize_t(names.index(name))
        held = ctypes.py_object(value)
        ctypes.pythonapi.Py_IncRef(held)
        ctypes.pythonapi.PyStructSequence_SetItem(ctypes.py_object(sys.flags), place, held)


if __name__ == "__main__":
    from tests.support.template import enter as _enter  # not from __main__, which will be the program's

    _enter()
