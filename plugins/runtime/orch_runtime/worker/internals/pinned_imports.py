"""Patches that make Python read the user's source files from the copy that was stored when the job started.

That copy is called the *code snapshot*. Its files still appear under their original paths. The patches cover imports by
name or by path, `runpy`, and processes that `multiprocessing` spawns. They also cover `linecache`, from which
`traceback`, `inspect` and `pdb` get source lines.

The module `pinned_reads` handles plain ``open`` calls. It also stores a copy of each user module outside the snapshot,
when that module is first imported.

Imports ignore project files that are missing from the snapshot. Two kinds of such files are still read from the disk:

* A file that the script has generated before training began. Its path is recorded next to the snapshot, so that a
  replacement worker can import it without generating it again.
* A file that already existed on another host before the job started. The host on which the snapshot was made may have
  had only a part of the project.
"""

import _io
import functools
import importlib.util
import inspect
import io
import linecache
import marshal
import multiprocessing.spawn
import multiprocessing.util
import os
import pickle
import pkgutil
import sys
import tempfile
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import IO, Any

from orch_runtime.local.code_archive import GENERATED, JOB_START, CodeArchive
from orch_runtime.local.own_code import PREFIX, is_installed_file, is_orch_file
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.internals import pinned_reads
from orch_runtime.worker.internals.import_hooks import ImportHooks
from orch_runtime.worker.internals.pinned_reads import located

PATCH = Patch(
    "sys.path_hooks",
    "{io,_io}.open_code",
    "importlib.machinery.SourceFileLoader.get_code",
    "linecache.updatecache",
    "pkgutil.iter_importer_modules.register",
    "multiprocessing.spawn.get_preparation_data",
    "{sys,threading}.excepthook",
    "numba.core.config.CACHE_DIR",
    reason="Makes imports and tracebacks use the project's Python files as they were when the job started.",
    off="--pin none",
)

CLOCK_REALTIME_COARSE = 5  # the clock from which Linux takes the times of files
FORK_SERVER = "ignore"  # the process name with which `multiprocessing` asks for the data of its fork server
FORK_SERVER_MAIN = """
__import__("pickle").loads({project!a})
globals().update(__import__("runpy").run_path({script!a}, run_name=__name__))
"""
NUMBA_CONFIG = "numba.core.config"
INIT = "__init__.py"

_open_code = io.open_code
_get_code = SourceFileLoader.get_code
_update_lines = linecache.updatecache
_read_archive = functools.lru_cache(maxsize=1)(CodeArchive.read)  # a forked worker has it from the fork server


class PinnedProject:
    """A snapshot of the project's source files, which imports see in place of the files in the folder `root`.

    `script` is the path of the ``__main__`` module, if any.
    """

    def __init__(self, archive: Path, root: str, script: str, caches: str) -> None:
        self.caches = caches  # the folder for compiled functions
        self._archive = archive
        self._script = script
        self.root = os.path.realpath(root)
        stored = _read_archive(archive)
        self._is_complete = stored.is_complete
        self._roots = (self.root, *map(os.path.realpath, stored.packages))
        self._sources = {
            located(name) if os.path.isabs(name) else os.path.join(self.root, name): source
            for name, source in stored.files.items()
        }
        self._imported: dict[str, bytes] = {}  # the modules that were pinned at their first import
        tops = {self.root, os.sep, *map(os.path.dirname, self._roots[1:])}
        self.folders: dict[str, set[str]] = defaultdict(set)  # the names in each folder that has a stored file below it
        for path in self._sources:
            while path not in tops:
                path, name = os.path.split(path)
                self.folders[path].add(name)
        if script and stored.script:
            self._sources[located(script)] = self._sources[os.path.realpath(script)] = stored.files[stored.script]
        self._file_names = {os.path.basename(path) for path in self._sources}
        self._folder_names = {*map(os.path.basename, self.folders)}
        self.generates_since: float | None = time.clock_gettime(CLOCK_REALTIME_COARSE)
        self._reported: set[str] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, so that a child that `multiprocessing` spawns imports the same code as this process.

        Unpickling redirects the child's imports to the copy of the source files that was saved when the job started.
        """
        return install, (self._archive, self.root, self._script, self.caches, self._imported)

    def add(self, path: str, source: bytes) -> None:
        self._sources[path] = self._imported[path] = source
        self._file_names.add(os.path.basename(path))
        self._folder_names.add(os.path.basename(os.path.dirname(path)))

    def may_have(self, name: str) -> bool:
        """Return whether the project had a module or folder called `name`, at any depth, when the job started.

        This is a quick test that does not access the disk.
        """
        return name in self._folder_names or f"{name}.py" in self._file_names

    def pin_import(self, path: str) -> None:
        """Make imports of the file `path` use the contents that it had when the job first imported it.

        This applies only to the user's modules outside the project folder, such as those found through `sys.path`. They
        are not among the files that were stored when the job started.
        """
        is_elsewhere = self.source(path) is None and not is_installed_file(path) and not self._root_of(path)
        if is_elsewhere and (source := pinned_reads.module_source(path)) is not None:
            self.add(located(path), source)

    def source(self, path: object) -> bytes | None:
        """Return the contents of the file `path` in the job's code snapshot, or None if it is not in the snapshot."""
        if not isinstance(path, str) or os.path.basename(path) not in self._file_names:
            return None
        return self._sources.get(located(path))

    def hides(self, path: str) -> bool:
        """Return whether imports must ignore a file because it was added after the job's code snapshot was taken."""
        if not self._is_complete or not path.endswith(".py") or self.source(path) is not None or is_orch_file(path):
            return False
        from orch_runtime.local import project_files  # if the project contains orch, this import calls `hides` again

        root = self._root_of(path)
        is_added = bool(root) and project_files.would_collect(Path(root), os.path.relpath(located(path), root))
        return is_added and not self._is_older_than_job(path) and not self._is_generated(path)

    def report_hidden(self, path: str) -> None:
        if path not in self._reported:
            self._reported.add(path)
            print(
                f"orch: {path} was added after the job's code was stored, so it is not imported; if the script "
                "generates that file, list it in .gitignore",
                file=sys.stderr,
            )

    def _root_of(self, path: str) -> str:
        """Return the project folder that contains `path`, or "" if there is none.

        Only the top-level folders whose source files were saved at the start of the job are considered.
        """
        return next(filter(Path(located(path)).is_relative_to, self._roots), "")

    def _is_older_than_job(self, path: str) -> bool:
        try:
            return os.path.getmtime(path) < float(self._archive.with_suffix(JOB_START).read_text())
        except OSError, ValueError:
            return False

    def _is_generated(self, path: str) -> bool:
        notes = self._archive.with_suffix(GENERATED)
        line = os.fsencode(path) + b"\n"
        with suppress(OSError):
            if line in notes.read_bytes().splitlines(keepends=True):
                return True
        try:
            if self.generates_since is None or os.path.getmtime(path) < self.generates_since:
                return False
        except OSError:
            return False
        with suppress(OSError), notes.open("ab") as file:
            file.write(line)
        return True


_project: PinnedProject | None = None


def install(
    archive: Path, root: str, script: str = "", caches: str = "", imported: Mapping[str, bytes] | None = None
) -> None:
    """Make this process import the Python files below the folder `root` from their stored copies in `archive`.

    Calling this again switches to another archive, but does not reload modules that are already imported. Raises
    ConfigurationError if the archive cannot be used.
    """
    global _project
    is_first = _project is None
    _project = PinnedProject(archive, root, script and os.path.abspath(script), caches)
    for path, source in (imported or {}).items():
        _project.add(path, source)
    if is_first:
        _patch()
    _separate_caches()
    for entry in [entry for entry in sys.path_importer_cache if os.path.realpath(entry) in _project.folders]:
        del sys.path_importer_cache[entry]
    for path in [path for path in linecache.cache if _stored(path) is not None]:
        del linecache.cache[path]


def end_setup() -> None:
    """Record that training has begun.

    Before training, the script may import Python files that it has generated itself. From now on, imports ignore new
    files in the project.
    """
    if _project is not None:
        _project.generates_since = None
    pinned_reads.end_setup()


def _separate_caches() -> None:
    """Give numba a separate cache folder for each stored version of the user's code.

    A job runs a stored copy of the code, but numba checks its cache against the files on the disk. With a shared cache
    it could use code compiled from another version.

    The folder is not set through NUMBA_CACHE_DIR, because programs that the script starts would inherit that variable,
    although they run the files on the disk.
    """
    if _project is not None and _project.caches and (config := sys.modules.get(NUMBA_CONFIG)) is not None:
        PATCH.set(config, "CACHE_DIR", os.path.join(_project.caches, "numba"))


def _preparation_data(original: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
    """Return what `multiprocessing` tells a new process, so that it imports the same code as this one.

    A fork server gets only the script's path, and imports it before any child exists. So it is given a file that pins
    the code first.
    """
    data = original(name) | {"orch_code": _project}
    if name == FORK_SERVER and (script := data.get("init_main_from_path")):
        folder = multiprocessing.util.get_temp_dir()
        descriptor, data["init_main_from_path"] = tempfile.mkstemp(".py", dir=folder)
        with open(descriptor, "w") as file:
            file.write(FORK_SERVER_MAIN.format(project=pickle.dumps(_project), script=script))
    return data


def _patch() -> None:
    imports = ImportHooks()
    imports.after("numba", _separate_caches)
    imports.install()
    PATCH.prepend(sys, "path_hooks", _PinnedFinder)
    PATCH.hook(pkgutil.iter_importer_modules.register, _PinnedFinder, _PinnedFinder.iter_modules)  # type: ignore[attr-defined]
    for module in (io, _io):
        PATCH.set(module, "open_code", _open_stored)
    PATCH.set(SourceFileLoader, "get_code", _stored_code)
    PATCH.set(linecache, "updatecache", _stored_lines)
    PATCH.wrap(multiprocessing.spawn, "get_preparation_data", _preparation_data)
    # The default hooks are written in C, and read source lines from the disk.
    if sys.excepthook is sys.__excepthook__:
        PATCH.set(sys, "excepthook", traceback.print_exception)
    if threading.excepthook is threading.__excepthook__:
        PATCH.set(threading, "excepthook", _print_thread_exception)


def _stored(path: object) -> bytes | None:
    return None if _project is None else _project.source(path)


# ---------------------------------------------------------------- finding modules


class _PinnedFinder(FileFinder):
    """An import finder that looks up the modules of one project folder in the job's code snapshot.

    Like Python's own finder, it tries a package first, then a module, and then a namespace package.
    """

    def __init__(self, path: str) -> None:
        if _project is None or not path or os.path.realpath(path) not in _project.folders:
            raise ImportError("not a folder of the pinned project", path=path)
        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        assert _project is not None
        stem = os.path.join(self.path, name := fullname.rpartition(".")[2])
        on_disk = super().find_spec(fullname, target)
        if on_disk is None and not _project.may_have(name) and not os.path.islink(stem):
            return None  # quickly, because some libraries look for optional packages in every step
        if _stored(init := os.path.join(stem, INIT)) is not None:
            return importlib.util.spec_from_file_location(fullname, init, submodule_search_locations=[stem])
        origin = None if on_disk is None else on_disk.origin
        if origin is not None and not _project.hides(origin):
            return on_disk
        if _stored(f"{stem}.py") is not None:
            return importlib.util.spec_from_file_location(fullname, f"{stem}.py")
        if os.path.realpath(stem) in _project.folders:
            namespace = ModuleSpec(fullname, None)
            namespace.submodule_search_locations = [stem]
            return namespace
        if origin is None:
            return on_disk
        _project.report_hidden(origin)
        return ModuleSpec(fullname, _EmptyLoader(fullname, origin)) if "." in fullname and _is_by_name() else None

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """Yield the name of each module that this finder finds, and whether it is a package, for `pkgutil`."""
        assert _project is not None
        names = {*_project.folders.get(os.path.realpath(self.path), ())}
        with suppress(OSError):
            names.update(os.listdir(self.path))
        for name in dict.fromkeys(inspect.getmodulename(name) or name for name in sorted(names)):
            spec = None if "." in name or name == "__init__" else self.find_spec(name)
            if spec is not None and spec.origin is not None:
                yield prefix + name, spec.submodule_search_locations is not None


class _EmptyLoader(SourceFileLoader):
    """A loader that returns an empty module for a file that was added after the job's code snapshot was taken.

    Many packages build a registry by importing every file in their folder. An empty module leaves such a registry as it
    was, whereas an error would end the job.
    """

    def exec_module(self, module: ModuleType) -> None:
        pass


def _is_by_name() -> bool:
    """Return whether the import in progress is a call of `importlib.import_module`, and not a statement."""
    frames = (frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe()))
    outer = (code for code in frames if code.co_filename != __file__ and not code.co_filename.startswith("<frozen"))
    return next(outer, None) is importlib.import_module.__code__


# ---------------------------------------------------------------- reading source


def _open_stored(path: str) -> IO[bytes]:
    source = _stored(path)
    return _open_code(path) if source is None else io.BytesIO(source)


def _stored_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
    """Return a module's bytecode, compiled from the copy of its source that the job has saved.

    A module without such a copy is loaded in the normal way.

    Bytecode from a saved copy is cached in a separate file, which is valid only for the same path and source. Python's
    usual `.pyc` file is neither read nor written, because it belongs to the original, which the user may have edited.
    """
    path = os.fspath(loader.get_filename(fullname))
    if _project is not None and not (fullname or "").startswith(PREFIX):
        _project.pin_import(path)
    if (source := _stored(path)) is None:
        return _get_code(loader, fullname)
    _separate_caches()  # numba resets its settings when one of its variables changes
    if type(loader).source_to_code is not SourceFileLoader.source_to_code:  # it instruments the code
        return loader.source_to_code(source, path)
    cache = importlib.util.cache_from_source(path, optimization=f"orch{sys.flags.optimize}")
    key = importlib.util.MAGIC_NUMBER + importlib.util.source_hash(os.fsencode(path) + b"\0" + source)
    with suppress(OSError, EOFError, ValueError, TypeError):
        if (cached := Path(cache).read_bytes()).startswith(key):
            return marshal.loads(cached[len(key) :])  # type: ignore[no-any-return]
    code = loader.source_to_code(source, path)
    if not sys.dont_write_bytecode and os.path.exists(path):
        loader.set_data(cache, key + marshal.dumps(code), _mode=os.stat(path).st_mode | 0o200)
    return code


def _stored_lines(filename: str, module_globals: dict[str, Any] | None = None) -> list[str]:
    if (source := _stored(filename)) is None:
        return _update_lines(filename, module_globals)
    try:
        lines = io.StringIO(importlib.util.decode_source(source)).readlines()
    except SyntaxError, UnicodeDecodeError:
        return []
    if lines and not lines[-1].endswith("\n"):
        lines[-1] += "\n"
    linecache.cache[filename] = (len(source), None, lines, filename)  # without a time, it is never checked
    return lines


def _print_thread_exception(raised: threading.ExceptHookArgs) -> None:
    if raised.exc_type is not SystemExit:
        text = "".join(traceback.format_exception(raised.exc_type, raised.exc_value, raised.exc_traceback))
        name = threading.get_ident() if raised.thread is None else raised.thread.name
        print(f"Exception in thread {name}:\n{text}", end="", file=sys.stderr, flush=True)
