"""The fork server: a process that has done the imports that every worker needs, and from which workers are forked.

Importing torch takes seconds, so a forked worker starts much sooner than a new interpreter.
`orch_runtime.agent.spawn.fork_client` keeps one fork server per host, and `benchmarks/join.py` measures the gain.
ORCH_COLD_START=1 disables it.

The command is ``python -P -m orch_runtime.worker.fork_server.start [--imports N] AGENT CONTROL SCRIPT [ARGS...]``.
AGENT is the agent's pid and CONTROL is the descriptor of a socket inherited from the agent. The server sends ``ready``
on that socket once. After that, each message from the agent requests one worker and carries four descriptors: a file
with the request, the worker's output, its working directory, and a *handshake* socket that is used for this start only:

* The server sends ``pid N`` as soon as the process exists, or ``no WHY``.
* The new process sends ``ready N`` when it is ready to run the script.
* The agent sends ``go``. If the agent has given up, it closes the socket instead, and the new process exits.

So the agent alone decides whether a new process may run the script, and the server can be killed or stopped at any
moment without two processes running as the same worker.

A fork must be nearly indistinguishable from a new interpreter, so nothing here may start a thread, open a device or
keep a descriptor. Besides orch and torch, the server runs the script's *leading* imports: up to the first line that is
not an import, and only those of the standard library and installed packages. The script would run them anyway before
anything else. They see the script's `sys.argv`. If they start a thread or open a device, the server restarts without
them. An import may also have a side effect that must happen in each worker, which the module `import_effects` detects.
The server then restarts with ``--imports N``, and runs only the N statements before that import.

**The agent is the parent.** A worker is cloned with CLONE_PARENT: it is the agent's child from its first instruction,
so the agent reaps it, and it survives the death of the fork server. ``os.fork`` cannot do that. The alternative, a
double fork under a subreaper, would make the agent adopt every orphan of a worker that has just been killed. The C
library's state is set up as after a normal ``fork()``: the kernel writes the thread id, and the robust futex list is
registered again. The C library's fork handlers are not called. That is safe because the loaded libraries use them only
for threads and open devices, and the server has neither.
"""

import ast
import contextlib
import importlib.machinery
import importlib.util
import io
import os
import site
import socket
import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import torch

import orch_runtime.worker.main as worker_main
from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import JobFile
from orch_core.network.certificate_authority import adopt
from orch_core.network.tls import prepare
from orch_runtime.local import script_location
from orch_runtime.worker.fork_server.forking import WorkerRequest, end_blas_threads, serve, unfit
from orch_runtime.worker.internals import import_effects
from orch_runtime.worker.step import sync_plugins
from orch_runtime.worker.user_code import script_loader

LIMIT = "--imports"


def main(argv: Sequence[str]) -> WorkerRequest:
    """Do the slow imports that all workers need, and then fork a worker whenever the agent asks for one.

    The call never returns in the original process. In each forked worker, it returns the command line and environment
    that the agent has requested.
    """
    limit, argv = (int(argv[1]), argv[2:]) if argv[0] == LIMIT else (None, argv)
    agent, number, *target = argv
    control = socket.socket(fileno=int(number))
    control.set_inheritable(False)
    environment = dict(os.environ)
    directory = os.readlink("/proc/self/cwd")

    def restart(imports: int, why: str) -> None:
        control.send(f"without: {why}".encode())
        control.set_inheritable(True)
        with contextlib.suppress(OSError):
            os.chdir(directory)
        command = [sys.executable, "-P", "-m", f"{__package__}.start", LIMIT, str(imports), *argv]
        os.execve(sys.executable, command, environment)

    with contextlib.suppress(OrchError):  # each worker will report it
        target = script_loader.revealed(target)
        script_loader.pin(target)
    script = _script_of(target)
    _show_arguments(target, script[0] if script else "")
    with _finding_modules_beside(script):
        load()
        worker_main.prepare_exit()  # so that the exit handlers of the following imports run
        if script is not None:
            run_leading_imports(*script, limit, restart)
    if os.environ.get("OMP_NUM_THREADS") != "1":
        end_blas_threads()
    if limit != 0 and (why := unfit()):
        restart(0, why)
    return serve(control, int(agent))


def _show_arguments(target: Sequence[str], file: str) -> None:
    if target[0] == "-m":
        script_loader.become_script(["-m", *target[2:]], file)
        sys.argv[0] = file or "-m"
    else:
        script_loader.become_script([script_location.script_path(target[0]), *target[1:]], file)


# ---------------------------------------------------------------- what is imported


def load() -> None:
    """Import and initialize what every worker needs up to its first step, whatever its script."""
    import_optimizers()
    try:
        job = codec.decode(JobFile, Path(os.environ["ORCH_JOB_FOLDER"], "job.json").read_bytes())
        plugins.installed().make_sync(job.spec.sync, job.spec.sync_options)
        sync_plugins.default_routes()
        plugins.make_exporter(job.spec, "nursery", "worker")
        adopt(job.token, job.credentials)
        prepare(job.token)
    except (OrchError, OSError, KeyError) as error:
        print(f"orch: {error}", file=sys.stderr)  # each worker will report it, too


def import_optimizers() -> None:
    """Create a throwaway optimizer, because the first optimizer of a process imports much of torch."""
    torch.optim.SGD([torch.zeros(1, requires_grad=True)])


def run_leading_imports(path: str, folder: str, limit: int | None, reject: Callable[[int, str], object]) -> None:
    """Run the import statements at the top of the script, so that forked workers need not repeat them.

    At most `limit` statements run. If an import fails, the rest are skipped. The script will later hit the same error
    and report it.

    Some imports have side effects that must happen separately in each worker. For such an import, the callback `reject`
    is called with the statement's index and the reason.
    """
    try:
        with io.open_code(path) as file:
            source = file.read()
        for position, statement in enumerate(islice(leading_imports(ast.parse(source), folder), limit)):
            with import_effects.checked(partial(reject, position)):
                exec(compile(ast.Module([statement], []), path, "exec", dont_inherit=True), {})
    except BaseException as error:  # noqa: BLE001 - third-party code, which may even call sys.exit()
        print(f"orch: stopped at {type(error).__name__}: {error}", file=sys.stderr)


def leading_imports(module: ast.Module, folder: str) -> Iterator[ast.stmt]:
    """Yield the imports at the top of a script, which can be run in advance to make workers start sooner.

    `module` is the script's syntax tree, and `folder` is the folder that contains it. The search stops at the first
    statement that is not an import of a standard or installed library.
    """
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
    spec = importlib.util.find_spec(root)
    if spec is None or spec.origin is None:
        return False
    paths = {
        sysconfig.get_path("purelib"),
        sysconfig.get_path("platlib"),
        *site.getsitepackages(),
        site.getusersitepackages(),
    }
    return any(Path(spec.origin).is_relative_to(path) for path in paths)


@contextlib.contextmanager
def _finding_modules_beside(found: tuple[str, str] | None) -> Iterator[None]:
    """Put the script's folder first on `sys.path` temporarily, as it will be when the script runs."""
    if found is not None:
        sys.path.insert(0, found[1])
    try:
        yield
    finally:
        if found is not None and found[1] in sys.path:  # the entries that imports have added stay
            sys.path.remove(found[1])


def _script_of(target: Sequence[str]) -> tuple[str, str] | None:
    """Return the script's file and the folder that comes first on its `sys.path`, or None if they are unknown."""
    if target[:1] != ["-m"]:
        full = os.path.abspath(script_location.script_path(target[0]))
        return full, os.path.dirname(os.path.realpath(full))
    folder = script_location.module_folder()
    name = target[1]
    spec = None if "." in name else importlib.machinery.PathFinder.find_spec(name, [folder, *sys.path])
    if spec is None or not isinstance(spec.loader, importlib.machinery.SourceFileLoader) or spec.origin is None:
        return None
    return None if spec.submodule_search_locations is not None else (spec.origin, folder)


def enter() -> None:
    """Run the fork server, a process that imports slow libraries once and then forks workers on request.

    In each forked child, this function goes on to run the worker.
    """
    program = main(sys.argv[1:]).program
    worker_main.enter(program[program.index(worker_main.__name__) + 1 :])
