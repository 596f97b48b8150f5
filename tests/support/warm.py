"""Warm starts, which let tests start orch's programs and training scripts in milliseconds instead of seconds.

Importing torch and creating the first optimizer costs four seconds of CPU, and the suite starts hundreds of such
processes. After :func:`install`, ``subprocess`` forks them from a *template* that has already imported everything
(:mod:`tests.support.template`). Other programs start normally, as does everything while `cold` is set.

The new process is a child of the requester, with the requested arguments, environment, descriptors and working
directory, also as seen in /proc. ``tests/test_support/test_warm.py`` checks that both ways to start look the same. A
forked `orch run` or torchrun gets its own template, from which it starts its processes, and so does a script if its
environment has `STARTS_PROCESSES`. Scripts that begin by importing a large library are forked from a further template
that has it (:mod:`tests.support.preloads`).
"""

import importlib.machinery
import itertools
import json
import os
import pkgutil
import re
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from orch_core import timeouts
from orch_runtime.agent.spawn import exec_wrapper
from orch_runtime.agent.spawn.malloc_tunables import SHARDED_MODELS, malloc_tunables
from orch_runtime.local.shared_memory import memory_file
from orch_testing.die_with_parent import end_with_parent
from tests.support import preloads

NAME = "tests.support.template"
ROOM = 16384  # bytes for the environment of any process, and a quarter of it for its arguments
COMMAND = "orch_core.cli.main"
TORCHRUN = "torch.distributed.run"
DETACHED = "orch_runtime.cluster.submit.local_daemon"
MODULES = (
    NAME,
    COMMAND,
    TORCHRUN,
    "orch_integration_transformers.wrappers.main",
    DETACHED,
    "orch_testing.sync_runner",
    "orch_torchrun.process.fork_server",
    "orch_runtime.coordinator.main",
    "orch_runtime.worker.main",
    "orch_runtime.worker.fork_server.start",
)
STARTS_JOBS = ("run", "resume", "agent", "worker", "torchrun", "plugins")  # subcommands
STARTS_PROCESSES = "TEST_STARTS_PROCESSES"  # a variable

#: What libraries and Python itself read only when a process begins, so that it is the template's for all.
SETTLED = {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "7", "GLIBC_TUNABLES": malloc_tunables()}
SHARDED_JOB = re.compile(r"--procs-per-worker[ =](?!1\b)")  # its workers get other settings of malloc
#: What the template sets up in each process.
ADAPTED = ("PYTHONIOENCODING", "PYTHONUNBUFFERED", "PYTHONUSERBASE", "PYTHONUTF8")
#: A PYTHONPATH that is known to have neither start-up code nor any of the template's modules.
PROJECT_PATH = os.pathsep.join([f"{sys.prefix}/trackers", str(Path(__file__).parents[1] / "scripts")])
DEEPSPEED_PATH = f"{sys.prefix}/deepspeed"  # another such PYTHONPATH
KNOWN_PATHS = (PROJECT_PATH, DEEPSPEED_PATH)

cold = False  # whether everything starts as it does for users


@dataclass(frozen=True, slots=True)
class Order:
    """A request to fork one process. The file descriptors are sent alongside."""

    command: Sequence[str]  # as it would be executed
    environment: Mapping[str, str]
    numbers: Sequence[int]  # of the descriptors
    parent: int
    leads_session: bool
    ends_with_parent: bool
    network: str = ""  # the file of another network namespace
    leads_group: bool = False
    is_wrapped: bool = False  # by `exec_wrapper`

    @property
    def starts_jobs(self) -> bool:
        """Whether the command starts further processes and therefore gets its own template."""
        match split_flags(self.command)[1]:
            case ["-m", module, *words]:
                return module in (TORCHRUN, DETACHED) or (module == COMMAND and not {*words}.isdisjoint(STARTS_JOBS))
        return STARTS_PROCESSES in self.environment


class Template:
    """A handle to the template process, which starts on first use and ends when its socket closes."""

    def __init__(self, control: socket.socket | None = None) -> None:
        """Create a handle. Pass `control` to use the socket of a job's template, which is already running."""
        self._control, self._is_of_job = control, control is not None
        self._modules: Sequence[str] = ()  # preloaded in addition
        self._derived: dict[object, Template] = {}
        self._parent = os.getpid()  # of all that the template forks, so a fork of this process cannot use it
        self._process: subprocess.Popen[bytes] | None = None
        self._environment = {k: v for k, v in os.environ.items() if k != "PYTEST_CURRENT_TEST"}
        if not self._is_of_job:  # otherwise this process still has the environment of the template that forked it
            self._environment |= SETTLED

    def fits(self, environment: Mapping[str, str]) -> bool:
        """Return whether a process with this environment can be forked from the template."""
        if os.getpid() != self._parent or sum(len(os.fsencode(k + v)) + 2 for k, v in environment.items()) > ROOM:
            return False
        if any(environment[name] != self._environment[name] for name in SETTLED if name in environment):
            return False
        if self._is_of_job and timeouts.factor_in(environment) != timeouts.FACTOR:
            return False
        names = {n for n in environment.keys() | self._environment.keys() if n.startswith(("PYTHON", "LD_"))}
        if "PYTHONPATH" not in self._environment and _only_adds_modules(environment.get("PYTHONPATH", "")):
            names.remove("PYTHONPATH")
        return all(environment.get(n) == self._environment.get(n) for n in names - SETTLED.keys() - set(ADAPTED))

    def with_settings(self, command: Sequence[str], environment: Mapping[str, str]) -> Template:
        """Return a template with the timeout factor of `environment`, and the allocator of the command's workers."""
        usual = SHARDED_MODELS if SHARDED_JOB.search(" ".join(command)) else ""
        changed = (
            {"GLIBC_TUNABLES": SHARDED_MODELS} if environment.get("GLIBC_TUNABLES", usual) == SHARDED_MODELS else {}
        )
        if (factor := timeouts.factor_in(environment)) != timeouts.factor_in(self._environment):
            changed[timeouts.VARIABLE] = str(factor)
        if self._is_of_job or not changed:
            return self
        if (key := frozenset(changed.items())) not in self._derived:
            self._derived[key] = other = Template()
            other._environment, other._parent = self._environment | changed, self._parent
        return self._derived[key]

    def preloading(self, modules: Sequence[str], environment: Mapping[str, str]) -> Template:
        """Return a template that has also imported `modules`, with those variables of `environment` that they read."""
        if self._is_of_job or not modules:  # a job's template has the modules of its script already
            return self
        if environment.get("PYTHONPATH", PROJECT_PATH) not in KNOWN_PATHS:  # no other test would use that template
            return self
        read = {name: value for name, value in environment.items() if name.startswith(preloads.READ_AT_IMPORT)}
        if (key := (*modules, *sorted(read.items()))) not in self._derived:
            others = {k: v for k, v in self._environment.items() if not k.startswith(preloads.READ_AT_IMPORT)}
            others.pop(preloads.VARIABLE, None)
            self._derived[key] = derived = Template()
            derived._modules, derived._environment = modules, others | read
        return self._derived[key]

    def fork(self, order: Order, folder: str, given: Sequence[int]) -> int:
        """Fork a child of this process in `folder`, with the descriptors `given`, and return its pid."""
        if self._control is None:
            self._start()
        assert self._control is not None
        there = os.open(folder, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        written = memory_file("order")  # an environment may be larger than any message
        ours, theirs = socket.socketpair()
        try:
            os.write(written, json.dumps(asdict(order)).encode())
            with ours:
                with theirs:
                    socket.send_fds(self._control, [b"fork"], [written, there, theirs.fileno(), *given])
                said = ours.recv(32)
        finally:
            os.close(written)
            os.close(there)
        if not said:
            raise OSError(f"{' '.join(order.command)} could not be forked")
        return int(said)

    def close(self) -> None:
        """End the template process if this handle started it. Idempotent."""
        for derived in self._derived.values():
            derived.close()
        if self._process is not None and self._control is not None:
            self._control.close()
            self._process.wait()
            self._process = self._control = None

    def _start(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        words, room = (self._modules, {}) if self._modules else ([" " * (ROOM // 4)], {"ROOM": " " * ROOM})
        with theirs:
            self._process = subprocess.Popen(  # with modules, it is itself forked, and inherits the room
                [sys.executable, "-P", "-m", NAME, str(theirs.fileno()), *words],
                env=self._environment | room,
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self._control = ours
        if (said := ours.recv(1024)) != b"ready":
            self.close()
            raise OSError(f"no process can be forked: {said.decode() or 'the template has ended'}")


class Popen(subprocess.Popen[Any]):
    """A `subprocess.Popen` that forks from the template where possible."""

    def _execute_child(
        self, args: Any, executable: Any, preexec_fn: Any, close_fds: Any, pass_fds: Any, cwd: Any, env: Any, *rest: Any
    ) -> None:
        """Create the process by forking the template if possible. Pipes and waiting work as in the base class."""
        _, _, shell, *pipes, _, gid, gids, uid, umask, leads_session, group = rest
        network, words = _on_host([os.fsdecode(word) for word in (args if isinstance(args, list | tuple) else [args])])
        command, is_launched = _unwrapped(words)
        environment = os.environ if env is None else env
        plain = (executable, shell, gid, gids, uid, umask) == (None, False, None, None, None, -1) and group in (-1, 0)
        known = plain and close_fds and preexec_fn in (None, end_with_parent) and is_ours(command)
        template = _template.with_settings(command, environment) if known and not cold else None
        if template is None or _is_on_other_host() or not template.fits(environment):
            options = (executable, preexec_fn, close_fds, pass_fds, cwd, env)
            super()._execute_child(args, *options, *rest)  # type: ignore[misc]
            return
        order = Order(
            command,
            dict(environment),
            [0, 1, 2, *pass_fds],
            os.getpid(),
            leads_session,
            is_launched or preexec_fn is not None,
            network,
            leads_group=group == 0,
            is_wrapped=is_launched,
        )
        given = [number if pipe == -1 else pipe for number, pipe in enumerate((pipes[0], pipes[3], pipes[5]))]
        modules = preloads.modules_for(command, cwd or ".", environment)
        self.pid = template.preloading(modules, environment).fork(order, cwd or ".", [*given, *pass_fds])
        self._child_created = True
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]


def is_ours(command: Sequence[str]) -> bool:
    """Return whether a command runs one of orch's programs or a Python script with this interpreter."""
    match split_flags(command)[1] if command[0] == sys.executable else []:
        case ["-m", module, *_]:
            return module in MODULES
        case [script, *_]:
            return script.endswith(".py")
    return False


def split_flags(command: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the flags of a Python command that the template supports, and the words after them."""
    flags = [*itertools.takewhile(("-P", "-u").__contains__, command[1:])]
    return flags, [*command[1 + len(flags) :]]


def _only_adds_modules(python_path: str) -> bool:
    """Return whether a PYTHONPATH is set, and has neither start-up code nor a module that hides an installed one."""
    folders = python_path.split(os.pathsep)
    if python_path in KNOWN_PATHS or not all(map(os.path.isabs, folders)):
        return python_path in KNOWN_PATHS
    others = [folder for folder in sys.path if folder not in folders]
    return not any(
        module.name.endswith("customize") or importlib.machinery.PathFinder.find_spec(module.name, others)
        for module in pkgutil.iter_modules(folders)
    )


def _on_host(command: list[str]) -> tuple[str, list[str]]:
    """Split an `nsenter` command into its network namespace ("" for other commands) and the program that it runs."""
    match command:
        case ["nsenter", network, "--", *program] if network.startswith("--net="):
            return network.removeprefix("--net="), program
    return "", command


def _is_on_other_host() -> bool:
    """Return whether this thread has entered another network namespace, which its children must inherit."""
    return os.readlink("/proc/thread-self/ns/net") != os.readlink("/proc/self/ns/net")


def _unwrapped(command: list[str]) -> tuple[list[str], bool]:
    """Return the command without an `exec_child` wrapper, and whether it had one.

    The wrapper only prepares the process, which the template does too.
    """
    match command:
        case [sys.executable, "-I", "-S", exec_wrapper.__file__, _, _, _, *program]:
            return program, True
    return command, False


def install(template: Template | None = None) -> None:
    """Replace `subprocess.Popen` in this process with the version that forks from a template."""
    global _template
    _template = template or Template()
    subprocess.Popen = Popen  # type: ignore[misc]


def close() -> None:
    """End the template."""
    _template.close()


_template = Template()
