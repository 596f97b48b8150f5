"""Loading of the user's script or module as ``__main__``, in the way that Python itself does it.

A job can keep an archive of the user's code, and pass its path to workers in an environment variable. The script and
the user's modules are then loaded from that archive instead of the original files.
"""

import builtins
import importlib.machinery
import importlib.util
import io
import linecache
import os
import sys
import tempfile
import types
from collections.abc import Callable, Sequence
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.local import code_archive, known_secrets, script_location, setup_files
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.internals import pinned_imports, pinned_reads

PATCH = Patch(
    "sys.{argv,modules}",
    "tempfile.tempdir",
    reason="Runs the script as __main__ with its own arguments, and chooses a temporary folder even if all disks are"
    " full.",
)

Program = Callable[[], None]

_main_modules: dict[tuple[str, ...], types.ModuleType] = {}
_replaced: list[types.ModuleType] = []  # their code is still running


def program(argv: Sequence[str]) -> Program:
    """Set up the process as Python would for the script or module in `argv`, and return a function that runs it.

    The script gets the secrets that references in `argv` stand for. Raises ConfigurationError or SyntaxError.
    """
    known_secrets.remember()
    argv = revealed(argv)
    pin(argv, with_setup=True)
    _allow_full_temporary_folder()
    if len(argv) > 1 and argv[0] == "-m":
        run = _module(argv[1], argv[2:])
    elif argv:
        run = _script(script_location.script_path(argv[0]), argv[1:])
    else:
        raise ConfigurationError("there is no script to run: give its path, or -m and a module")
    for name in (script_location.VARIABLE, code_archive.VARIABLE, code_archive.VERSION_VARIABLE, setup_files.VARIABLE):
        os.environ.pop(name, None)  # they do not apply to jobs that the script starts
    return run


def revealed(argv: Sequence[str]) -> list[str]:
    """Return `argv` with its secrets, which command lines have only as references. Raises ConfigurationError."""
    return [*map(known_secrets.current().reveal, argv)]


def pin(argv: Sequence[str], *, with_setup: bool = False) -> None:
    """Make this process import the user's code from the job's archive of it, so that later edits have no effect.

    An environment variable gives the archive's path. Without that variable, nothing happens. If `with_setup` is true,
    other files that the script reads before training, such as its configuration, also come from saved copies.

    Raises ConfigurationError if the saved files cannot be used.
    """
    if not argv or not (archive := os.environ.get(code_archive.VARIABLE)):
        return
    script = "" if argv[0] == "-m" else script_location.script_path(argv[0])
    root = os.path.dirname(os.path.realpath(script)) if script else script_location.module_folder()
    text = os.environ.get(setup_files.VARIABLE) if with_setup else None
    orders = codec.decode(setup_files.SetupOrders, text) if text else None
    pinned_imports.install(Path(archive), root, script, orders.folders[-1] if orders else "")
    if orders and orders.stored_at:
        pinned_reads.install(orders, root, argv[1:])


def become_script(argv: Sequence[str], file: str = "") -> types.ModuleType:
    """Set `sys.argv` to `argv`, install an empty ``__main__`` module for the script, and return that module.

    A second call with the same arguments changes nothing. This matters in a forked worker: modules that were imported
    before the fork may have modified `sys.argv` or ``__main__``, and those changes must remain. `sys.argv` is updated
    in place, because imported modules may hold a reference to it.
    """
    if _main_modules.get(key := tuple(argv)) is not sys.modules["__main__"]:
        module = _main_modules[key] = types.ModuleType("__main__")
        vars(module).update({"__file__": file} if file else {}, __builtins__=builtins, __cached__=None)
        _replaced.append(sys.modules["__main__"])
        PATCH.update(sys, "modules", {"__main__": module})
        sys.argv[:] = argv
    return _main_modules[key]


def _script(path: str, arguments: Sequence[str]) -> Program:
    full = os.path.abspath(path)
    try:
        with io.open_code(full) as file:
            source = file.read()
    except OSError as error:
        raise ConfigurationError(
            f"the script {path} cannot be read: {error.strerror or error}; a worker has looked for {full}"
        ) from error
    sys.path.insert(0, os.path.dirname(os.path.realpath(full)))
    lines = importlib.util.decode_source(source).splitlines(keepends=True)
    linecache.cache[full] = (
        len(source),
        None,
        lines,
        full,
    )  # replays need the original source, even if the file is edited later
    loader = importlib.machinery.SourceFileLoader("__main__", full)
    module = become_script([path, *arguments], full)
    module.__loader__ = loader
    return lambda: exec(compile(source, full, "exec", dont_inherit=True), module.__dict__)


def _module(name: str, arguments: Sequence[str]) -> Program:
    sys.path.insert(0, script_location.module_folder())
    module = become_script(["-m", *arguments])  # as in Python while it imports the module's packages
    try:
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.submodule_search_locations is not None:
            name = f"{name}.__main__"
            spec = importlib.util.find_spec(name)
    except ModuleNotFoundError as error:
        raise ConfigurationError(f"there is no module {name}: {error}") from error
    if spec is None or not isinstance(spec.loader, importlib.machinery.SourceFileLoader):
        raise ConfigurationError(f"there is no module {name} to run: check its spelling and the current folder")
    code = spec.loader.get_code(name)
    assert spec.origin is not None
    sys.argv[:1] = [spec.origin]
    vars(module).update(__file__=spec.origin, __package__=spec.parent, __spec__=spec, __loader__=spec.loader)
    return lambda: exec(code, module.__dict__)  # type: ignore[arg-type]  # a source file always has code


def _allow_full_temporary_folder() -> None:
    """Keep `tempfile.gettempdir` from raising if no disk has room. PyTorch calls it when an optimizer is created."""
    if tempfile.tempdir is None:
        try:
            tempfile.gettempdir()
            tempfile.tempdir = None  # the script may still set TMPDIR
        except FileNotFoundError:
            PATCH.set(tempfile, "tempdir", os.environ.get("TMPDIR") or "/tmp")
