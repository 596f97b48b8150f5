"""Discovery, validation, loading and calling of plugins.

pluggy's own loader imports every installed plugin and silently skips a plugin whose name is taken in any group.
This module scans the entry points once without importing anything, and then imports and registers only the plugins that
a job has chosen. Every problem is a :class:`PluginError` that names the plugin, its distribution and the remedy.
"""

from __future__ import annotations

import contextlib
import difflib
import functools
import logging
import re
import socket
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from importlib.metadata import Distribution, EntryPoint, entry_points
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

import pluggy

from orch_core import __version__, hookspecs, telemetry_sampling
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.consensus import Consensus, ReplicaSpec
from orch_core.contracts.dataset import Dataset
from orch_core.contracts.errors import ConfigurationError, OrchError, PluginError
from orch_core.contracts.exporter import Dashboard, Exporter, ProcessResource
from orch_core.contracts.guard import DEFAULT_GUARD, Guard
from orch_core.contracts.job import JobSpec
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.contracts.observer import Observer
from orch_core.contracts.options import Option, OptionValue, convert
from orch_core.contracts.sync import GradientSync
from orch_core.contracts.wrapper import Unwrapped
from orch_core.extras import CORE, EXTRAS, PARTS, install_command

if TYPE_CHECKING:
    import click

LOCAL = "local"  # the checkpoint plugin for paths
SAME_HOOKS_SINCE = "0.1.5"  # a plugin for this release finds the public hooks and contracts unchanged
FACTORIES: Mapping[str, str] = {  # kind -> the hook that each plugin of the kind implements
    "consensus": "orch_make_consensus",
    "sync": "orch_make_sync",
    "checkpoint": "orch_make_checkpoint_store",
    "telemetry": "orch_make_exporter",
    "dashboard": "orch_make_dashboard",
    "launch": "orch_make_launcher",
    "integration": "orch_integrate",
    "command": "orch_make_command",
    "panel": "orch_make_panel",
    "loader": "orch_open_dataset",
    "guard": "orch_make_guard",
    "wrapper": "orch_unwrap_command",
    "observer": "orch_make_observer",
}
#: The hook that a plugin of each kind may implement instead of the hook in `FACTORIES`.
OTHER_FACTORIES: Mapping[str, str] = {"panel": "orch_make_live_panel", "loader": "orch_make_loader"}
FLUSH_S = 0.5  # the longest that an exporter may delay the exit of a process
CLOSE_GRACE_S = 1.0  # after its time to flush, an exporter gets this long to notice
START_S = 10.0  # the longest that an exporter may delay the start of a process

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Available:
    """An installed plugin, as described by its distribution's metadata. The plugin need not be imported."""

    kind: str
    name: str
    dist: str
    version: str
    value: str  # the entry point's value, which names the plugin's module

    @property
    def package(self) -> str:
        """The plugin's top-level Python package, which is also the name of its loggers."""
        return self.value.partition(":")[0].partition(".")[0]

    def __str__(self) -> str:
        return f"{self.kind} plugin {self.name!r} ({self.dist} {self.version})"


class Plugins:
    """The plugin registry of a process: it lists the installed plugins, and loads and calls them on demand."""

    def __init__(self, found: Iterable[EntryPoint] = (), core_version: str = __version__) -> None:
        self._found = {kind: [e for e in found if e.group == f"orch.{kind}"] for kind in FACTORIES}
        self._core_version = core_version
        self._manager = pluggy.PluginManager(hookspecs.PROJECT)
        self._manager.add_hookspecs(hookspecs)
        self._loaded: dict[tuple[str, str], ModuleType] = {}
        self._disabled: set[str] = set()

    @classmethod
    def installed(cls) -> Plugins:
        """Return a registry of the plugins in this Python environment."""
        scanned = entry_points()
        return cls([entry for kind in FACTORIES for entry in scanned.select(group=f"orch.{kind}")])

    def available(self) -> list[Available]:
        """Return all installed plugins, sorted by kind and name, without importing them."""
        rows = [_describe(kind, entry) for kind, entries in self._found.items() for entry in entries]
        return sorted(rows, key=lambda row: (list(FACTORIES).index(row.kind), row.name, row.dist))

    @property
    def is_bare(self) -> bool:
        """Whether the only installed plugins are the ones that always come with orch-core."""
        return all(EXTRAS.get((plugin.kind, plugin.name)) in PARTS for plugin in self.available())

    def has(self, kind: str, name: str) -> bool:
        """Return whether a plugin of this kind and name is installed."""
        return any(entry.name == name for entry in self._found[kind])

    def require(self, needed: Sequence[tuple[str, str]], recommended: Sequence[tuple[str, str]] = ()) -> None:
        """Raise PluginError if any of orch's own plugins in `needed`, given as (kind, name), is not installed.

        The message names every missing plugin of `needed` and `recommended`, and one command that installs them all.
        """
        absent = [key for key in dict.fromkeys((*needed, *recommended)) if key in EXTRAS and not self.has(*key)]
        if any(key in needed for key in absent):
            *others, last = (f"the {kind} plugin {name!r}" for kind, name in absent)
            subject = f"{', '.join(others)} and {last} are" if others else f"{last} is"
            command = install_command(",".join(dict.fromkeys(EXTRAS[key] for key in absent)))
            raise PluginError(f"{subject} not installed: run {command}")

    def find(self, kind: str, name: str) -> Available:
        """Return the plugin of this kind and name without importing it.

        Raises PluginError if no plugin or more than one plugin has this kind and name.
        """
        return _describe(kind, self._entry(kind, name))

    def load(self, kind: str, name: str) -> ModuleType:
        """Import, check and register a plugin; a second call returns the same module. Raises PluginError."""
        if (kind, name) not in self._loaded:
            entry = self._entry(kind, name)
            plugin = _describe(kind, entry)
            self._check_core_version(plugin, entry)
            module = _import(plugin, entry)
            if not any(known == kind and other is module for (known, _), other in self._loaded.items()):
                # a module may have several entry points, such as one for each URL scheme
                self._register(plugin, module)
            self._loaded[kind, name] = module
        return self._loaded[kind, name]

    def implements(self, kind: str, name: str, hook: str) -> bool:
        """Load a plugin and return whether it implements `hook`. Raises PluginError."""
        return bool(self._caller(hook, self.load(kind, name)).get_hookimpls())

    def options(self, kind: str, name: str) -> tuple[Option, ...]:
        """Return the options that a plugin declares."""
        return tuple(self._call(kind, name, "orch_add_options") or ())

    def convert(self, kind: str, name: str, given: Mapping[str, str]) -> dict[str, OptionValue]:
        """Validate and convert a plugin's options from command-line strings, and add the defaults.

        Raises PluginError.
        """
        return convert(f"{kind} plugin {name!r}", self.options(kind, name), given)

    def make_consensus(self, name: str, spec: ReplicaSpec) -> Consensus:
        options = self.convert("consensus", name, spec.options)
        return cast("Consensus", self._make("consensus", name, spec=spec, options=options))

    def make_sync(self, name: str, given: Mapping[str, str]) -> GradientSync[Any]:
        """Create a sync strategy. `given` maps the names of the strategy's options to their values as strings."""
        return cast("GradientSync[Any]", self._make("sync", name, options=self.convert("sync", name, given)))

    def count_servers(self, name: str, given: Mapping[str, str]) -> int:
        """Return the number of parameter servers that a sync strategy needs with the options `given`."""
        return int(self._call("sync", name, "orch_count_servers", options=self.convert("sync", name, given)) or 0)

    def make_guard(self, name: str, given: Mapping[str, str]) -> Guard | None:
        """Create the guard plugin `name`, which checks training steps, with the options `given`.

        Returns None if `name` is empty, or if the default guard is missing and has no options. Raises PluginError.
        """
        if not name or (name == DEFAULT_GUARD and not given and not self.has("guard", name)):
            return None
        return cast("Guard", self._make("guard", name, options=self.convert("guard", name, given)))

    def make_observer(self, name: str, given: Mapping[str, str]) -> Observer:
        return cast("Observer", self._make("observer", name, options=self.convert("observer", name, given)))

    def make_checkpoint_store(self, url: str) -> CheckpointStore:
        return cast("CheckpointStore", self._make("checkpoint", scheme_of(url) or LOCAL, url=url))

    def make_exporter(
        self, name: str, resource: ProcessResource, given: Mapping[str, str] | None = None
    ) -> Exporter | None:
        """Create a telemetry exporter. `given` maps the names of the plugin's options to their values as strings."""
        options = self.convert("telemetry", name, given or {})
        created = self._call("telemetry", name, "orch_make_exporter", resource=resource, options=options)
        return cast("Exporter | None", created)

    def attach_exporter(self, name: str, resource: ProcessResource, receiver: str, token: str) -> Exporter | None:
        """Create an exporter for a dashboard that has attached at `receiver`. Raises PluginError."""
        created = self._call(
            "telemetry", name, "orch_attach_exporter", resource=resource, receiver=receiver, token=token
        )
        return cast("Exporter | None", created)

    def make_dashboard(
        self, name: str, job: JobSpec, folder: Path, port: int, host: str = "127.0.0.1", url: str = ""
    ) -> Dashboard | None:
        created = self._call(
            "dashboard", name, "orch_make_dashboard", job=job, folder=folder, port=port, host=host, url=url
        )
        return cast("Dashboard | None", created)

    def choose_telemetry(self, dashboard: str) -> str:
        """Return the name of the telemetry plugin that a dashboard needs, or "". Raises PluginError."""
        return str(self._call("dashboard", dashboard, "orch_choose_telemetry") or "")

    def make_launcher(self, name: str, target: str, options: Mapping[str, str], agent: AgentCommand) -> Launcher:
        return cast("Launcher", self._make("launch", name, target=target, options=options, agent=agent))

    def open_dataset(self, source: object) -> Any:
        """Open `source` as a data set with the first loader plugin that accepts it, or return `source` unchanged."""
        return source if (opened := self._call_loaders("orch_open_dataset", source=source)) is None else opened

    def make_loader(self, dataset: Dataset, options: Mapping[str, Any], steps: Any, prepared: Any) -> Any:
        """Return a loader from the first plugin that accepts `dataset`, or None. Third-party plugins come first."""
        return self._call_loaders("orch_make_loader", dataset=dataset, options=options, steps=steps, prepared=prepared)

    def _call_loaders(self, hook: str, **arguments: Any) -> Any:
        for _, name in sorted((("loader", entry.name) in EXTRAS, entry.name) for entry in self._found["loader"]):
            if (created := self._call("loader", name, hook, **arguments)) is not None:
                return created
        return None

    def make_command(self, name: str) -> click.Command:
        """Return the command that a plugin adds as `orch NAME`. Raises PluginError."""
        return cast("click.Command", self._make("command", name, name=name))

    def call_mode(self, mode: str, hook: str, **arguments: Any) -> Any:
        """Call `hook` in `mode`, a plugin such as torchrun that runs jobs. Raises PluginError if the result is None."""
        if (created := self._call("command", mode, hook, **arguments)) is None:
            raise PluginError(f"{self.find('command', mode)} cannot run jobs: its {hook} returned None")
        return created

    def make_panel(self, name: str, jobs: Sequence[Any]) -> object:
        """Return the content of a plugin's dashboard tab for the selected `jobs`. Raises OrchError."""
        return self._make("panel", name, jobs=jobs)

    def make_live_panel(self, name: str) -> object | None:
        """Create a plugin's dashboard card or page for one browser tab, or return None. Raises OrchError."""
        return cast("object | None", self._call("panel", name, "orch_make_live_panel"))

    def integrate(self, name: str, after_import: Callable[[str, Callable[[], object]], None]) -> None:
        """Activate the integration plugin for the framework `name`, which the training script has imported."""
        self._call("integration", name, "orch_integrate", after_import=after_import)

    def prepare_program(self, name: str, package: str) -> None:
        """Prepare the integration plugin `name` for running `package`, a program that depends on that framework."""
        self._call("integration", name, "orch_prepare_program", package=package)

    def autosave(self, name: str, after_import: Callable[[str, Callable[[], object]], None], autosave: Any) -> None:
        """Enable automatic saving and resuming in the integration plugin `name`, if the plugin supports that."""
        self._call("integration", name, "orch_autosave", after_import=after_import, autosave=autosave)

    def unwrap_command(self, name: str, args: Sequence[str]) -> Unwrapped:
        """Return the script and settings of a launch command such as `accelerate launch`. Raises OrchError."""
        return cast("Unwrapped", self._make("wrapper", name, name=name, args=args))

    def check_alerts(self, name: str, path: Path) -> str:
        """Validate a file of alert rules and return a summary of it. Raises ConfigurationError if it is invalid."""
        summary = self._call("dashboard", name, "orch_check_alerts", path=path)
        if summary is None:
            raise PluginError(f"{self.find('dashboard', name)} has no alerts")
        return str(summary)

    def broadcast(self, hook: str, **arguments: Any) -> list[str]:
        """Call a hook in every loaded plugin, and return a label such as "sync plugin 'topk'" for each that raised.

        A plugin that raises is logged and not called again. pluggy would stop at the first exception and skip the
        remaining plugins.
        """
        failed = []
        for (kind, name), module in self._loaded.items():
            label = f"{kind} plugin {name!r}"
            if label in self._disabled:
                continue
            try:
                self._caller(hook, module)(**arguments)
            except Exception:  # third-party code must not end the job
                logger.warning("%s raised in %s and is not called again in this job", label, hook, exc_info=True)
                self._disabled.add(label)
                failed.append(label)
        return failed

    def _entry(self, kind: str, name: str) -> EntryPoint:
        named = [entry for entry in self._found[kind] if entry.name == name]
        if kind == "command" and EXTRAS.get((kind, name)) in PARTS:  # a plugin cannot replace a built-in command
            named = [entry for entry in named if _describe(kind, entry).dist == f"orch-{EXTRAS[kind, name]}"]
        elif not named and self.is_bare:
            raise PluginError(none_installed())
        if not named:
            raise PluginError(_not_found_message(kind, name, sorted({entry.name for entry in self._found[kind]})))
        if len(named) > 1:
            dists = " and ".join(sorted(_describe(kind, entry).dist for entry in named))
            raise PluginError(f"two {kind} plugins are called {name!r}, from {dists}: uninstall one of them")
        return named[0]

    def _check_core_version(self, plugin: Available, entry: EntryPoint) -> None:
        """Refuse a plugin that requires another version of orch-core, before its import fails with an obscure error."""
        from packaging.requirements import Requirement  # slow to import, and needed only here
        from packaging.utils import canonicalize_name

        for line in (entry.dist.requires if entry.dist else None) or ():
            needed = Requirement(line)
            if canonicalize_name(needed.name) != CORE or (needed.marker and not needed.marker.evaluate({"extra": ""})):
                continue
            # orch's own plugins also use its internals, which change with every release.
            accepted = [self._core_version] if _is_own(plugin) else [self._core_version, SAME_HOOKS_SINCE]
            if not any(needed.specifier.contains(version, prereleases=True) for version in accepted):
                raise PluginError(
                    f"{plugin} needs {CORE} {needed.specifier}, but this is {self._core_version}:"
                    f" install versions of {plugin.dist} and {CORE} that fit together{_upgrade_advice(plugin)}"
                )

    def _register(self, plugin: Available, module: ModuleType) -> None:
        label = f"{plugin.kind}/{plugin.name}"
        try:
            self._manager.register(module, label)
            self._manager.check_pending()
        except (pluggy.PluginValidationError, ValueError) as error:
            self._manager.unregister(name=label)
            reason = f"{_first_and_last_line(error)}{_suggest_hook(str(error))}"
            raise PluginError(f"{plugin} has a wrong hook: {reason}") from error
        hooks = filter(None, (FACTORIES[plugin.kind], OTHER_FACTORIES.get(plugin.kind)))
        if not any(self._caller(hook, module).get_hookimpls() for hook in hooks):
            self._manager.unregister(name=label)
            raise PluginError(f"{plugin} does not implement {FACTORIES[plugin.kind]}: the @hookimpl is missing")

    def _make(self, kind: str, name: str, /, **arguments: Any) -> Any:
        created = self._call(kind, name, FACTORIES[kind], **arguments)
        if created is None:
            raise PluginError(f"{self.find(kind, name)} made nothing: its {FACTORIES[kind]} returned None")
        return created

    def _call(self, kind: str, name: str, hook: str, /, **arguments: Any) -> Any:
        module = self.load(kind, name)
        try:
            return self._caller(hook, module)(**arguments)
        except OrchError:
            raise
        except Exception as error:
            plugin = self.find(kind, name)
            raised = traceback.extract_tb(error.__traceback__)[-1]
            reason = f"{_error_text(error)} ({raised.filename}:{raised.lineno})"
            raise PluginError(f"{plugin} failed in {hook}: {reason}{_upgrade_advice(plugin)}") from error

    def _caller(self, hook: str, module: ModuleType) -> pluggy.HookCaller:
        others = [plugin for plugin in self._manager.get_plugins() if plugin is not module]
        return self._manager.subset_hook_caller(hook, others)


@functools.cache
def installed() -> Plugins:
    """Return this process's plugin registry. The first call scans the environment."""
    return Plugins.installed()


def checkpoint_location(given: str) -> str:
    """Normalize a checkpoint location from the user: a URL stays as it is, and a path becomes absolute.

    Raises:
        ConfigurationError: `given` looks like a URL that has lost a slash.
    """
    if scheme_of(given):
        return given
    scheme, _, rest = given.partition(":/")
    if ("checkpoint", scheme) in EXTRAS:  # pathlib and os.path.normpath collapse the two slashes of a URL
        raise ConfigurationError(
            f"{given} has one slash where a URL has two: write {scheme}://{rest}, or ./{given} if it is a folder's name"
        )
    path = Path(given)
    if not path.exists():
        path = path.expanduser()  # shells do not expand the ~ in --checkpoint=~/runs
    return str(path.resolve() if ".." in path.parts else path.absolute())


def make_exporter(spec: JobSpec, process: str, role: str) -> Exporter | None:
    """Create the telemetry exporter for a process of a job, or return None if the process exports nothing.

    Raises:
        PluginError: The job's telemetry plugin is missing or fails.
        ConfigurationError: The plugin's settings are invalid.
    """
    if not spec.telemetry:
        return None
    telemetry_sampling.record_job_size(spec.workers)
    resource = ProcessResource(spec.name, process, role, socket.gethostname())
    return installed().make_exporter(spec.telemetry, resource, spec.telemetry_options)


@contextlib.contextmanager
def exporting(exporter: Exporter | None, flush_s: float = FLUSH_S) -> Iterator[Callable[[], None]]:
    """Export this process's telemetry for the duration of the block. Errors and hangs of the exporter are only logged.

    Yields a function that closes the exporter earlier, for processes that exit inside the block. It may be called from
    any thread and more than once, and takes little more than `flush_s`.
    """

    def close() -> None:
        if exporter is not None:
            _call_exporter(exporter, "close", flush_s, limit_s=flush_s + CLOSE_GRACE_S)

    if exporter is not None:
        _call_exporter(exporter, "start", limit_s=START_S)
    try:
        yield close
    finally:
        close()


def _call_exporter(exporter: Exporter, method: str, *arguments: float, limit_s: float) -> None:
    """Call a method of an exporter, and give up waiting for it after `limit_s` seconds.

    An exporter may block on an unreachable destination, and must hold up neither a job's start nor its end.
    """
    event = "telemetry-off" if method == "start" else "telemetry-lost"

    def call() -> None:
        try:
            getattr(exporter, method)(*arguments)
        except Exception:  # third-party code must not end the job
            logger.warning("event=%s why=%s", event, method, exc_info=True)

    thread = threading.Thread(target=call, name=f"exporter-{method}", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # the interpreter is exiting, or the host allows no more threads
        call()
        return
    thread.join(limit_s)
    if thread.is_alive():
        name = f"{type(exporter).__module__}.{type(exporter).__name__}.{method}"
        logger.warning("event=%s why='%s has not returned within %g s'", event, name, limit_s)


def exporting_if_possible(
    spec: JobSpec, process: str, role: str
) -> contextlib.AbstractContextManager[Callable[[], None]]:
    """Export telemetry like :func:`exporting`, but only log a warning if the exporter cannot be created.

    Workers and coordinators use this function, because the configuration was validated before they started.
    """
    try:
        exporter = make_exporter(spec, process, role)
    except OrchError as error:
        logger.warning("event=telemetry-off why=%r", str(error))
        exporter = None
    return exporting(exporter)


def _describe(kind: str, entry: EntryPoint) -> Available:
    return Available(kind, entry.name, *_name_and_version(entry.dist), entry.value)


@functools.cache
def _name_and_version(dist: Distribution | None) -> tuple[str, str]:
    """Return a distribution's name and version. They are cached, because each access parses all its metadata."""
    return ((metadata := dist.metadata)["Name"], metadata["Version"]) if dist else ("?", "?")


def _import(plugin: Available, entry: EntryPoint) -> ModuleType:
    try:
        return import_module(entry.module)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # sys.exit() in a plugin must not end orch
        why = f"{_error_text(error)}{_upgrade_advice(plugin)}"
        raise PluginError(f"{plugin} cannot be loaded from {entry.value}: {why}") from error


def _upgrade_advice(plugin: Available) -> str:
    """Return advice to reinstall one of orch's own plugins if its version differs from the core's, or else ""."""
    if not _is_own(plugin) or plugin.version.partition("+")[0] == __version__:
        return ""
    command = install_command(EXTRAS[plugin.kind, plugin.name])
    return f"; for the plugin that belongs to {CORE} {__version__}, run {command}"


def _is_own(plugin: Available) -> bool:
    extra = EXTRAS.get((plugin.kind, plugin.name), "")
    return bool(extra) and plugin.dist.startswith("orch-") and extra in plugin.dist


def missing(kind: str, name: str) -> str:
    """Return the message for one of orch's own plugins that is not installed, with the command that installs it."""
    return f"the {kind} plugin {name!r} is not installed: run {install_command(EXTRAS[kind, name])}"


def none_installed() -> str:
    """Return the message for an installation without any plugin."""
    command = install_command("raft,allreduce,checkpoint-local")
    return f"{CORE} is installed without plugins, and a job needs some: run {command}"


def _not_found_message(kind: str, name: str, names: Sequence[str]) -> str:
    """Return the message for a plugin that is not installed.

    The message never suggests a package with the name that the user typed, because anyone could have published it.
    """
    if (kind, name) in EXTRAS:
        return missing(kind, name)
    near = difflib.get_close_matches(name, names, n=3, cutoff=0.5)
    if near:
        return f"no {kind} plugin is called {name!r}; did you mean {' or '.join(near)}?"
    known = ", ".join(names) or "none"
    return (
        f"no {kind} plugin is called {name!r} (installed: {known}): check its name, or install the package that has it"
    )


def _suggest_hook(text: str) -> str:
    found = re.search(r"orch_\w+", text)
    names = [name for name in vars(hookspecs) if name.startswith("orch_")]
    near = difflib.get_close_matches(found[0], names, n=1) if found and found[0] not in names else []
    return f"; did you mean {near[0]}?" if near else ""


def _first_and_last_line(error: BaseException) -> str:
    """Return the first and last line of a pluggy error, which name the plugin and the problem."""
    lines = str(error).strip().splitlines()
    return ": ".join(dict.fromkeys((lines[0], lines[-1])))


def _error_text(error: BaseException) -> str:
    name = type(error).__name__
    return f"{name}: {(str(error).strip() or name).splitlines()[0]}"
