"""The checks of `orch doctor` that need no PyTorch: Python, the libraries, the system's limits, and the plugins."""

import fcntl
import platform
import resource
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from orch_core import __version__, cgroups, extras, plugins
from orch_core.contracts.errors import OrchError
from orch_core.filesystem import free_bytes
from orch_runtime.agent import folder
from orch_runtime.cli.doctor.finding import Finding, Level, size
from orch_runtime.local import peer_memory, proc
from orch_runtime.tested_versions import PACKAGES, TESTED, install_command, is_tested, tested_range

SHARED_MEMORY = Path("/dev/shm")
LEAST_SHARED_BYTES = 2**30  # containers have 64 MiB by default
LEAST_FREE_BYTES = 2**30
LEAST_FILES = 4096
DEFAULT_PLUGINS = (("consensus", "raft"), ("sync", "allreduce"), ("checkpoint", "local"))


def system() -> Iterator[Finding]:
    """Yield the versions of orch, Python and Linux, and the processors and memory that this process may use."""
    python = platform.python_version()
    cpus = cgroups.cpus()
    memory = cgroups.memory_limit()
    yield Finding("orch", __version__, facts={"version": __version__})
    yield Finding("python", f"{python}, {sys.executable}", facts={"version": python, "executable": sys.executable})
    details = {"kernel": platform.release(), "machine": platform.machine(), "cpus": cpus, "memory_bytes": memory}
    yield Finding(
        "host", f"Linux {details['kernel']}, {details['machine']}, {cpus:g} CPUs, {size(memory)}", facts=details
    )
    if not proc.is_ours():
        text = "/proc is missing, or shows another container's processes"
        yield Finding("processes", text, Level.PROBLEM, "mount this container's: mount -t proc proc /proc")


def libraries() -> Iterator[Finding]:
    """Compare each supported library's installed version with orch's tested versions, and yield the results.

    Only version numbers are read, and no library is imported. Whether a library has the internal functions that orch
    relies on is checked later, when a job starts.
    """
    for package in (*TESTED, *(name for name in PACKAGES if "-" in name)):
        version = _version(package)
        tested = tested_range(package)
        details = {"library": package, "version": version, "tested": tested}
        if version is None:
            if package in TESTED:
                yield Finding("versions", f"{package} is not installed (tested: {tested})", facts=details)
        elif is_tested(package, version):
            yield Finding("versions", f"{package} {version} (tested: {tested})", facts=details)
        else:
            remedy = f"try your script with `orch check`, or get a tested version: {install_command(package)}"
            yield Finding(
                "versions", f"{package} {version} is untested (tested: {tested})", Level.WARNING, remedy, details
            )


def _version(package: str) -> str | None:
    if package == "python":
        return platform.python_version()
    with suppress(metadata.PackageNotFoundError):
        return metadata.version(package)
    return None


def limits() -> Iterator[Finding]:
    """Check the free shared memory, the limit on open files and the folder for job files, and yield the results."""
    free = free_bytes(SHARED_MEMORY) or 0
    text = f"{size(free)} free in {SHARED_MEMORY}"
    details = {"free_bytes": free}
    if free < LEAST_SHARED_BYTES:
        remedy = "enlarge it, with Docker by --shm-size 8g"
        yield Finding(
            "shared memory", f"{text}; NCCL and DataLoader workers may need more", Level.WARNING, remedy, details
        )
    else:
        yield Finding("shared memory", text, facts=details)

    if peer_memory.is_forbidden():
        text = "process_vm_readv is forbidden, so workers on CPUs exchange gradients through sockets, which is slower"
        yield Finding("peer memory", text, Level.WARNING, "allow it, with Docker by --cap-add SYS_PTRACE")

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    text = f"{soft} per process, at most {hard}"
    details = {"soft": soft, "hard": hard}
    if 0 <= hard < LEAST_FILES:  # a job raises its soft limit by itself
        remedy = f"ulimit -n {LEAST_FILES}, after root has raised the hard limit"
        yield Finding("open files", f"{text}; too few for large jobs", Level.WARNING, remedy, details)
    else:
        yield Finding("open files", text, facts=details)
    yield _job_folders()


def _job_folders() -> Finding:
    home = folder.home()
    existing = next(path for path in (home, *home.parents) if path.exists())
    remedy = "set ORCH_HOME to another folder"
    try:
        with tempfile.TemporaryFile(dir=existing) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        text = f"files in {home} cannot be created and locked: {error.strerror or error}"
        return Finding("job folders", text, Level.PROBLEM, remedy, {"path": str(home)})
    free = free_bytes(existing)
    details = {"path": str(home), "free_bytes": free}
    text = f"{home}" + ("" if free is None else f", {size(free)} free")
    if free is not None and free < LEAST_FREE_BYTES:
        return Finding(
            "job folders", f"{text}; checkpoints may not fit", Level.WARNING, f"free space, or {remedy}", details
        )
    return Finding("job folders", text, facts=details)


def installed_plugins() -> Iterator[Finding]:
    """Yield the installed plugins, and a finding for each default plugin that is missing or fails to load."""
    installed = plugins.installed()
    available = installed.available()
    names = {
        kind: [plugin.name for plugin in available if plugin.kind == kind]
        for kind in sorted({plugin.kind for plugin in available})
    }
    text = "; ".join(f"{kind}: {', '.join(of_kind)}" for kind, of_kind in names.items()) or "none"
    yield Finding(
        "plugins",
        text,
        facts={f"{plugin.kind}.{plugin.name}": f"{plugin.dist} {plugin.version}" for plugin in available},
    )
    for kind, name in DEFAULT_PLUGINS:
        remedy = extras.install_command(extras.EXTRAS[kind, name])
        if name not in names.get(kind, ()):
            level = Level.WARNING if names.get(kind) else Level.PROBLEM  # another one can be selected
            yield Finding("plugins", f"the default {kind} plugin, {name}, is not installed", level, remedy)
        elif kind != "sync":  # a sync plugin imports PyTorch
            try:
                installed.load(kind, name)
            except OrchError as error:
                yield Finding("plugins", str(error), Level.PROBLEM, remedy)
