"""The loop in which the fork server forks a new worker for each request from the agent.

The fork server is a process that has already imported slow libraries, so that workers start quickly. This module works
the same whichever libraries those are.

:mod:`orch_runtime.worker.fork_server.server` describes the messages, and what a process must avoid to be forked safely.
"""

import ctypes
import gc
import json
import multiprocessing.process
import os
import platform
import select
import signal
import socket
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.local import proc
from orch_runtime.worker.internals.fork_as_sibling import can_clone, clone

PLACEHOLDER = b"ORCH_WORKER=nursery"  # followed by padding, so that any worker's id fits
UNFIT = 3  # exit code: workers cannot be forked here, and retrying does not help

_PR_SET_PDEATHSIG = 1
_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri")

_libc = ctypes.PyDLL(None, use_errno=True)  # PyDLL keeps the GIL: there is only this one thread


@dataclass(frozen=True, slots=True)
class WorkerRequest:
    """The agent's request for one worker: its command line and environment."""

    program: tuple[str, ...]  # the command line that would start the worker without a fork server
    environment: Mapping[str, str]


def serve(control: socket.socket, agent: int) -> WorkerRequest:
    """Tell the agent that this process is ready, and then fork a new worker whenever the agent requests one.

    In each new worker, this function returns the agent's request. In the parent it never returns: the process exits
    when the agent closes the socket `control`.
    """
    if why := unfit():
        control.send(f"unfit: {why}".encode())
        os._exit(UNFIT)
    gc.freeze()  # these objects live forever: collecting would write to their pages, and so copy them
    gc.enable()
    control.send(b"ready")
    while True:
        data, fds, _, _ = socket.recv_fds(control, 16, 4, socket.MSG_CMSG_CLOEXEC)
        if not data:
            os._exit(0)
        if len(fds) == 4:
            request = _fork_worker(control, agent, fds)
            if request is not None:
                return request
        for fd in fds:
            os.close(fd)


def end_blas_threads() -> None:
    """End the threads that numpy's OpenBLAS starts at import, unless OMP_NUM_THREADS is 1.

    They would prevent forking. OpenBLAS ends them at an ordinary fork, and starts new ones when it needs them.
    """
    if len(os.listdir("/proc/self/task")) > 1:
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)


def unfit() -> str:
    """Return the reason why workers cannot safely be forked from this process, or an empty string if they can."""
    if not can_clone():
        return f"it is not known how to clone on {platform.machine()}"
    if (threads := len(os.listdir("/proc/self/task"))) != 1:
        return f"there are {threads} threads"
    devices = [path for path in proc.own_files().values() if path.startswith(_DEVICES)]
    if devices or torch.cuda.is_initialized():
        return f"a device is in use: {', '.join(devices) or 'cuda'}"
    return ""


# ---------------------------------------------------------------- starting a worker


def _fork_worker(control: socket.socket, agent: int, fds: Sequence[int]) -> WorkerRequest | None:
    """Fork one worker. Return its request in the new process, and None in the fork server."""
    handshake = socket.socket(fileno=os.dup(fds[3]))
    if _given_up(handshake):
        handshake.close()
        return None
    if why := unfit():
        handshake.send(f"no {why}".encode())
        os._exit(UNFIT)
    try:
        pid = clone()
    except OSError as error:
        handshake.send(f"no process: {error.strerror}".encode())
        handshake.close()
        return None
    if pid:
        with handshake, suppress(OSError):  # the agent has given up, which the new process also detects
            handshake.send(f"pid {pid}".encode())
        return None
    try:
        return _initialize_worker(control, handshake, agent, fds)
    except BaseException:  # noqa: BLE001 - a failed start must not return into the server's loop
        traceback.print_exc()
        os._exit(1)


def _given_up(handshake: socket.socket) -> bool:
    poll = select.poll()
    poll.register(handshake, select.POLLRDHUP)
    return bool(poll.poll(0))


def _initialize_worker(
    control: socket.socket, handshake: socket.socket, agent: int, fds: Sequence[int]
) -> WorkerRequest:
    """Make a newly forked process look like a worker that the agent has started from scratch.

    This sets its output, working directory, environment and random seeds. It then waits for the agent's permission to
    run, and returns the command line and environment that the agent has requested.
    """
    request_fd, output, folder, spare = fds
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != agent:
        os._exit(0)
    os.setsid()
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.fchdir(folder)
    control.close()
    for fd in (output, folder, spare):
        os.close(fd)
    with open(request_fd, "rb") as file:
        file.seek(0)
        fields = json.load(file)
    request = WorkerRequest(tuple(fields["program"]), fields["environment"])
    adapt(request.environment)
    _set_process_identity(request)
    renew()
    sys.orig_argv = list(request.program)
    handshake.send(f"ready {os.getpid()}".encode())
    if handshake.recv(16) != b"go":
        os._exit(0)
    handshake.close()
    return request


def renew() -> None:
    """Replace the state that a forked process must not share with its parent.

    That state is the random seeds, and the authentication key of `multiprocessing`.
    """
    torch.default_generator.seed()  # Python reseeds its own generator after every fork
    np.random.seed()
    multiprocessing.process.current_process().authkey = os.urandom(32)


def adapt(wanted: Mapping[str, str]) -> None:
    """Update the environment variables of a forked worker to the mapping `wanted`.

    Only the differences between `wanted` and the parent's initial environment are applied. So changes that imported
    modules made to other variables before the fork are preserved.
    """
    entries = (entry.partition(b"=") for entry in Path("/proc/self/environ").read_bytes().split(b"\0"))
    initial = {os.fsdecode(name): os.fsdecode(value) for name, sign, value in entries if sign}
    for name in initial.keys() - wanted.keys():
        os.environ.pop(name, None)
    os.environ.update({name: value for name, value in wanted.items() if initial.get(name) != value})


def _set_process_identity(request: WorkerRequest) -> None:
    """Make /proc/PID/environ show this worker's id, and /proc/PID/cmdline its command line.

    A forked process would otherwise show its parent's values. The id tells orch which worker a process belongs to, and
    the worker's children inherit it. The command line is only for people who use tools such as `ps`.
    """
    numbers = proc.fields(Path("/proc/self/stat").read_bytes())[proc.ARGUMENTS]
    arguments, arguments_end, environment, environment_end = map(int, numbers)
    names = ctypes.string_at(environment, environment_end - environment)
    at = names.find(PLACEHOLDER)
    if at >= 0 and (at == 0 or names[at - 1] == 0):
        room = names.index(b"\0", at) - at
        name = f"ORCH_WORKER={request.environment['ORCH_WORKER']}".encode()
        if len(name) > room:
            raise ConfigurationError(f"the id {name.decode()} is too long")
        ctypes.memmove(environment + at, name.ljust(room, b"\0"), room)
    write_words(arguments, arguments_end, request.program)


def write_words(begin: int, end: int, words: Sequence[str]) -> None:
    """Write NUL-separated `words` to this process's memory from address `begin` to `end`, truncating or padding."""
    room = end - begin
    line = b"\0".join(map(os.fsencode, words))[: room - 1]
    ctypes.memmove(begin, line.ljust(room, b"\0"), room)
