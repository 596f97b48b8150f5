"""A check that stops a script which trains without calling orch, so that every worker would train a separate model.

An optimizer step before ``orch.init()`` is only a suspicion, because a script may fit a small model first. So at that
step, the source code of the script and its modules is searched for a call to orch. If the script imports modules
dynamically, all of the user's code and configuration files are searched. If no call is found, the script fails at once.
Otherwise it continues, gets a warning after many steps, and fails if it ends without having used orch. The search thus
affects only how early such a script fails.

Two other events trigger the same search: a few weight updates without an optimizer, and an attempt to start torchrun.
"""

import ast
import importlib.util
import io
import os
import re
import subprocess
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path
from types import FrameType, ModuleType

from torch.optim.optimizer import register_optimizer_step_pre_hook

import orch_core
from orch_core import extras, plugins
from orch_core.contracts.errors import ConfigurationError, NeedsTorchrun
from orch_runtime.local.own_code import is_orch_module
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.internals import manual_updates
from orch_runtime.worker.internals.frame_variables import callers
from orch_runtime.worker.script_api import child_training
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.user_code import loadable_code

PATCH = Patch(
    "torch.optim.optimizer.register_optimizer_step_pre_hook", reason="Stops a script that trains without orch."
)
KIND = "integration"  # of the plugins that adapt frameworks
PROBLEM = "the script trains without orch, so each worker would train a full copy of its own"
USE_THE_API = (
    "call `run = orch.init()` and `run.prepare(model, optimizer)`, and loop over `run.epochs(n)` and "
    "`run.loader(...)`: see docs/guide/quick-start.md"
)
IN_CHILD = (
    "the command does its work in child processes, which each worker would start again and orch cannot protect: give "
    "`orch run` the script or module that they run"
)
WARNING_STEP = 200
WARNING = (
    f"orch: the script has made {WARNING_STEP} optimizer steps without orch, on each worker separately; it will be "
    f"refused at its end unless it begins to use orch. If this is its training, stop the job and {USE_THE_API}"
)
_ADAPTED = re.compile(r"\w*Trainer|Accelerator|LightningCLI")  # classes whose adapters call orch.init()
_CLASS = "(Trainer|Accelerator|LightningCLI)"
_ADAPTED_IN_CODE = rf"""(\.\w*|import .*){_CLASS}\b|{_CLASS}([(),'"\n]|$| as )"""  # not within a sentence
_DISTRIBUTED = {"init_process_group", "init_device_mesh", "DistributedDataParallel", "deepspeed"}
_DYNAMIC = {"__import__", "exec", "exec_module", "import_module", "instantiate", "run_module", "run_path"}


@contextmanager
def refused(session: Session) -> Iterator[None]:
    """Watch the script that runs in this context, and raise ConfigurationError if it trains without orch."""
    process = os.getpid()
    has_adapters = session.setting.spec.integrations
    may_begin: bool | None = None  # decided at the first step
    times = os.times()
    steps = 0
    has_updated = False
    has_launched = False

    def is_without_orch() -> bool:
        return not session._begun and os.getpid() == process

    def after_manual_updates() -> None:
        nonlocal has_updated
        has_updated = True
        if not (has_adapters and _has_framework()):  # a library may calibrate a model, and then start a Trainer
            before_step()

    def before_step(*_: object) -> None:
        nonlocal may_begin, steps
        if not is_without_orch():
            return
        if may_begin is None:
            may_begin = _may_begin(has_adapters=has_adapters and bool(_adapted()) and not _is_in_unadapted_framework())
        if not may_begin:
            raise _refusal(has_adapters=has_adapters)
        if (steps := steps + 1) == WARNING_STEP:
            print(WARNING, file=sys.stderr, flush=True)

    def before_launch() -> None:
        nonlocal has_launched
        has_launched = True
        if is_without_orch() and not _may_begin(has_adapters=has_adapters):
            raise NeedsTorchrun(IN_CHILD, 1)

    def has_delegated() -> bool:
        return is_without_orch() and (has_launched or child_training.children_have_worked(times))

    watch = manual_updates.watched(lambda: may_begin is None and is_without_orch(), after_manual_updates)
    with (
        PATCH.hook(register_optimizer_step_pre_hook, before_step),
        watch,
        child_training.launchers_watched(before_launch),
    ):
        try:
            yield
        except ValueError as error:
            if session._begun or not _is_from_framework_without_adapter(error, has_adapters=has_adapters):
                raise
            raise _refusal(has_adapters=has_adapters) from error
        except (SystemExit, subprocess.CalledProcessError) as error:
            if not has_delegated() or _may_begin(has_adapters=has_adapters):
                raise
            raise NeedsTorchrun(f"a child process has failed, and {IN_CHILD}", 1) from error
    if (may_begin is not None or has_updated) and not session._begun:
        raise _refusal(has_adapters=has_adapters)
    if has_delegated():
        raise NeedsTorchrun(IN_CHILD, 1)


def _adapted() -> set[str]:
    """Return the names of the training frameworks, such as Lightning, for which an orch plugin is installed."""
    return {plugin.name for plugin in plugins.installed().available() if plugin.kind == KIND}


def _has_framework() -> bool:
    return any(name in sys.modules for name in _adapted())


def _unadapted() -> list[str]:
    """Return the frameworks for which orch has an adapter that is not installed."""
    return sorted({name for kind, name in extras.EXTRAS if kind == KIND} - _adapted())


def _is_in_unadapted_framework() -> bool:
    return not _packages(callers(sys._getframe())).isdisjoint(_unadapted())


def _is_from_framework_without_adapter(error: ValueError, *, has_adapters: bool) -> bool:
    """Return whether a training framework has raised `error` because it wrongly assumes that it runs under torchrun.

    orch sets the environment variable RANK, as torchrun does. Unless orch's plugin for the framework is active, the
    framework then calls `init_process_group`, which fails before any optimizer step.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not any(frame.f_code.co_name == "init_process_group" for frame in frames):
        return False
    return not _packages(frames).isdisjoint({*_unadapted(), *(() if has_adapters else _adapted())})


def _packages(frames: Iterable[FrameType]) -> set[str]:
    return {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in frames}


def _refusal(*, has_adapters: bool) -> ConfigurationError:
    """Return the error to raise for a script that trains without calling orch.

    It is a NeedsTorchrun error if the script's source code uses distributed training. The script's behavior would not
    reveal that, because many such scripts fall back to a single process when WORLD_SIZE is not set.
    """
    used, _ = _names()
    message = _message(has_adapters=has_adapters)
    return NeedsTorchrun(message, is_distributed=True) if used & _DISTRIBUTED else ConfigurationError(message)


def _message(*, has_adapters: bool) -> str:
    if missing := [name for name in _unadapted() if name in sys.modules]:
        remedy = plugins.missing(KIND, missing[0])
    elif not has_adapters and _has_framework():
        remedy = "leave out --no-integrations"
    else:
        return f"{PROBLEM}: {USE_THE_API}"
    return f"{PROBLEM}. If it uses a Trainer or an Accelerator, {remedy}. Otherwise {USE_THE_API}"


def _may_begin(*, has_adapters: bool) -> bool:
    """Return whether the script may still call ``orch.init()``, by itself or through an adapter."""
    modules = [module for module in [*sys.modules.values()] if type(module) is ModuleType]
    if any(_has_imported_init(module) for module in modules):
        return True
    if not vars(sys.modules["__main__"]).get("__file__"):
        return True
    used, defined = _names()
    if {"orch_core", "init"} <= used:
        return True
    if has_adapters and any(_ADAPTED.fullmatch(name) for name in used - defined):
        return True
    return bool(used & _DYNAMIC) and _may_load_orch(has_adapters=has_adapters)


def _may_load_orch(*, has_adapters: bool) -> bool:
    """Return whether ``orch.init()`` might be called by a module that the script imports dynamically.

    This is a guess from the installed packages and from a text search of the user's files.
    """
    if (has_adapters and _has_framework()) or loadable_code.has_library_for_orch():
        return True
    return loadable_code.may_mention(re.compile(f"orch_core|{_ADAPTED_IN_CODE}" if has_adapters else "orch_core"))


def _names() -> tuple[set[str], set[str]]:
    """Return two sets: the identifiers used in the script and its modules, and the names of the classes defined there.

    The class names exclude subclasses of framework classes that orch supports, such as `Trainer`.
    """
    main = vars(sys.modules["__main__"])
    used: set[str] = set()
    defined: set[str] = set()
    for tree in _sources(Path(main.get("__file__") or ""), main.get("__package__") or "", set()):
        for node in ast.walk(tree):
            match node:
                case ast.Name(name) | ast.Attribute(_, name) | ast.ImportFrom(str(name)) | ast.alias(name):
                    used.update(name.split("."))
                case ast.ClassDef(name) if not any(_ADAPTED.search(ast.unparse(base)) for base in node.bases):
                    defined.add(name)
    return used, defined


def _has_imported_init(module: ModuleType) -> bool:
    """Return whether a module other than the script and orch itself has imported orch."""
    names = vars(module)
    if str(names.get("__name__")).startswith(("orch_", "__main__")):
        return False
    return any(value is orch_core or value is orch_core.init for value in [*names.values()])


def _sources(path: Path, package: str, seen: set[Path]) -> Iterator[ast.Module]:
    """Yield the syntax trees of the file `path` and of all modules that it imports, directly or indirectly.

    No code is run. A file of an installed library is skipped unless its text mentions `orch_core`.
    """
    if path in seen:
        return
    seen.add(path)
    try:
        with io.open_code(str(path)) as code:  # the pinned text, if there is one
            source = code.read()
        is_library = len(seen) > 1 and not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
        if is_library and b"orch_core" not in source:
            return
        tree = ast.parse(source)
    except OSError, SyntaxError, ValueError:
        return
    yield tree
    for name in _imported(tree, package):
        for file, inner in _files(name):
            yield from _sources(file, inner, seen)


def _imported(tree: ast.Module, package: str) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level <= len(package.split(".")) * bool(package):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{module}.{alias.name}" for alias in node.names)
        match node:
            case ast.Call(ast.Name(function) | ast.Attribute(_, function), [ast.Constant(str(name)), *_]):
                yield from [name] * (function in _DYNAMIC)


def _files(name: str) -> Iterator[tuple[Path, str]]:
    """Yield the source files that an import of this dotted name runs, each with its package."""
    first, *others = name.split(".")
    if is_orch_module(first):
        return
    try:
        spec = importlib.util.find_spec(first)
    except ImportError, ValueError:
        return
    while spec is not None:
        if spec.origin is not None and spec.origin.endswith(".py") and not _is_standard(spec.origin):
            yield Path(spec.origin), spec.parent or ""
        folders = spec.submodule_search_locations
        if not others or folders is None:
            return
        submodule = PathFinder.find_spec(others[0], [*folders])
        if submodule is not None:
            submodule.name = f"{spec.name}.{others[0]}"
        spec = submodule
        others = others[1:]


def _is_standard(file: str) -> bool:
    return file.startswith(os.path.dirname(os.__file__)) and "-packages" not in file
