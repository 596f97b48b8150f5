"""The fork server: a process that has done the imports that every worker needs, and from which workers are forked.

Importing torch takes seconds, so a forked worker starts much sooner than a new interpreter.
`orch_core.agent.spawn.fork_client` keeps one fork server per host, and `benchmarks/join.py` measures the gain.
ORCH_COLD_START=1 disables it.

The command is ``python -P -m orch_core.worker.fork_server_start [--bare] AGENT CONTROL SCRIPT [ARGS...]``, where AGENT
is the agent's pid and CONTROL is the descriptor of a socket inherited from the agent. The server sends ``ready`` on
that socket once. After that, each message from the agent requests one worker and carries four descriptors: a file with
the request, the worker's output, its working directory, and a *handshake* socket that is used for this start only:

* The server sends ``pid N`` as soon as the process exists, or ``no WHY``.
* The new process sends ``ready N`` when it is ready to run the script.
* The agent sends ``go``. If the agent has given up, it closes the socket instead, and the new process exits.

So the agent alone decides whether a start counts, and the server can be killed or stopped at any moment without two
processes running as the same worker.

A fork must be nearly indistinguishable from a new interpreter, so nothing here may start a thread, open a device or
keep a descriptor. Besides orch and torch, the server runs the script's *leading* imports: up to the first line that is
not an import, and only those of the standard library and installed packages. The script would run them anyway before
anything else. If they start a thread or open a device, the server restarts without them (``--bare``).

**The agent is the parent.** A worker is cloned with CLONE_PARENT: it is the agent's child from its first instruction,
so the agent reaps it, and it survives the death of the fork server. ``os.fork`` cannot do that. The alternative, a
double fork under a subreaper, would make the agent adopt every orphan of a worker that has just been killed. The C
library's state is set up as its own fork would: the kernel writes the thread id, and the robust futex list is
registered again. The C library's fork handlers are not called; those of the libraries loaded here deal with threads and
devices, and there are none.
"""

import ast
import contextlib
import ctypes
import gc
import importlib.machinery
import importlib.util
import io
import json
import multiprocessing.process
import os
import platform
import select
import signal
import site
import socket
import sys
import sysconfig
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

import orch_core.worker.main as worker_main
from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.job import JobFile
from orch_core.local import proc, script_location
from orch_core.network.hosts import leaves_host
from orch_core.network.tls import prepare
from orch_core.worker.internals.clone_parent import can_clone, refresh_native_id
from orch_core.worker.internals.clone_parent import clone as clone

BARE = "--bare"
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

    @property
    def arguments(self) -> list[str]:
        """The script's path and its arguments, or -m followed by the module and its arguments."""
        return list(self.program[self.program.index(worker_main.__name__) + 1 :])


def main(argv: Sequence[str]) -> WorkerRequest:
    """Run the fork server. Returns only in a forked worker, with that worker's request."""
    bare = argv[0] == BARE
    agent, number, *target = argv[bare:]
    control = socket.socket(fileno=int(number))
    control.set_inheritable(False)
    found = _script_of(target)
    with _finding_modules_beside(found):
        load()
        if found is not None and not bare:
            run_leading_imports(*found)
    if not bare and (why := unfit()):
        control.send(f"without: {why}".encode())
        control.set_inheritable(True)
        os.execv(sys.executable, [sys.executable, "-P", "-m", f"{__name__}_start", BARE, *argv])
    if why := unfit():
        control.send(f"unfit: {why}".encode())
        os._exit(UNFIT)
    gc.collect()
    gc.freeze()  # these objects live forever: collecting would write to their pages, and so copy them
    gc.enable()
    control.send(b"ready")
    return serve(control, int(agent))


def serve(control: socket.socket, agent: int) -> WorkerRequest:
    """Fork a worker for each request until the agent is gone, then exit. Returns only in a forked worker."""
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


# ---------------------------------------------------------------- what is imported


def load() -> None:
    """Import and initialize what every worker needs up to its first step, whatever its script."""
    import_optimizers()
    try:
        job = codec.decode(JobFile, Path(os.environ["ORCH_JOB_FOLDER"], "job.json").read_bytes())
        plugins.installed().make_sync(job.spec.sync, job.spec.sync_options)
        plugins.make_exporter(job.spec, "nursery", "worker")
        if job.tls_token and any(leaves_host(coordinator.address) for coordinator in job.coordinators):
            prepare(job.tls_token)
    except (OrchError, OSError, KeyError) as error:
        print(f"orch: {error}", file=sys.stderr)  # each worker will report it, too


def import_optimizers() -> None:
    """Create a throwaway optimizer, because the first optimizer of a process imports much of torch."""
    torch.optim.SGD([torch.zeros(1, requires_grad=True)])


def run_leading_imports(path: str, folder: str) -> None:
    """Run the script's leading imports. An import that fails here fails again in the script, which reports it."""
    try:
        with io.open_code(path) as file:
            source = file.read()
        for statement in leading_imports(ast.parse(source), folder):
            exec(compile(ast.Module([statement], []), path, "exec", dont_inherit=True), {})
    except BaseException as error:  # noqa: BLE001 - third-party code, which may even call sys.exit()
        print(f"orch: stopped at {type(error).__name__}: {error}", file=sys.stderr)


def leading_imports(module: ast.Module, folder: str) -> Iterator[ast.stmt]:
    """Yield the leading import statements of a script in `folder`, up to the first import of the user's own code."""
    for statement in module.body:
        match statement:
            case ast.Expr(ast.Constant(str())) | ast.ImportFrom(module="__future__"):
                continue
            case ast.Import(names):
                roots = [alias.name.partition(".")[0] for alias in names]
            case ast.ImportFrom(module=str(name), level=0):
                roots = [name.partition(".")[0]]
            case _:
                return
        if not all(_is_installed(root, folder) for root in roots):
            return
        yield statement


def _is_installed(root: str, folder: str) -> bool:
    """Return whether `root` is a standard or installed module, not a file beside the script or an editable install.

    Code under development is not preloaded, because its import may do anything.
    """
    if importlib.machinery.PathFinder.find_spec(root, [folder]) is not None:
        return False
    if root in sys.modules or root in sys.stdlib_module_names:
        return True
    found = importlib.util.find_spec(root)
    if found is None or found.origin is None:
        return False
    paths = {
        sysconfig.get_path("purelib"),
        sysconfig.get_path("platlib"),
        *site.getsitepackages(),
        site.getusersitepackages(),
    }
    return any(Path(found.origin).is_relative_to(path) for path in paths)


@contextlib.contextmanager
def _finding_modules_beside(found: tuple[str, str] | None) -> Iterator[None]:
    """Put the script's folder first on `sys.path` temporarily, as it will be when the script runs."""
    before = list(sys.path)
    if found is not None:
        sys.path.insert(0, found[1])
    try:
        yield
    finally:
        sys.path[:] = before


def _script_of(target: Sequence[str]) -> tuple[str, str] | None:
    """Return the script's file and the folder that comes first on its `sys.path`, or None if they are unknown."""
    if target[:1] != ["-m"]:
        full = os.path.abspath(script_location.script_path(target[0]))
        return full, os.path.dirname(os.path.realpath(full))
    folder, name = script_location.module_folder(), target[1]
    found = None if "." in name else importlib.machinery.PathFinder.find_spec(name, [folder, *sys.path])
    if found is None or not isinstance(found.loader, importlib.machinery.SourceFileLoader) or found.origin is None:
        return None
    return None if found.submodule_search_locations is not None else (found.origin, folder)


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
        try:
            handshake.send(f"pid {pid}".encode())
        except OSError:
            pass  # the agent has given up, which the new process also detects
        handshake.close()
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
    """Set up a newly forked process as :mod:`orch_core.agent.spawn.exec_child` and a new interpreter would.

    Returns the request once the agent has sent ``go``.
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
    sys.argv = [worker_main.__file__, *request.arguments]
    handshake.send(f"ready {os.getpid()}".encode())
    if handshake.recv(16) != b"go":
        os._exit(0)
    handshake.close()
    return request


def renew() -> None:
    """Reset what a fork inherits but must not share: random seeds, the native thread id and the authentication key."""
    torch.default_generator.seed()  # Python reseeds its own generator after every fork
    np.random.seed()
    refresh_native_id()
    multiprocessing.process.current_process().authkey = os.urandom(32)


def adapt(wanted: Mapping[str, str]) -> None:
    """Switch to the environment `wanted`, but keep the changes that the preloaded imports have made to it."""
    entries = (entry.partition(b"=") for entry in Path("/proc/self/environ").read_bytes().split(b"\0"))
    had = {os.fsdecode(name): os.fsdecode(value) for name, sign, value in entries if sign}
    for name in had.keys() - wanted.keys():
        os.environ.pop(name, None)
    os.environ.update({name: value for name, value in wanted.items() if had.get(name) != value})


def _set_process_identity(request: WorkerRequest) -> None:
    """Overwrite the memory behind /proc/PID/environ and /proc/PID/cmdline with the worker's id and command line.

    The environment identifies the worker that a process belongs to, including processes that the worker forks. The
    command line is for people.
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


def enter() -> None:
    """Run the fork server as a program, and continue with the worker's entry point in each forked worker."""
    main(sys.argv[1:])
    worker_main.enter()
