"""The specifications of all hooks that plugins can implement. For an example, see docs/reference/hooks.md.

A plugin is a package with an entry point, whose group (such as ``orch.sync``) is the plugin's kind. Each kind has one
factory hook, which the plugin must implement. All other hooks are optional. Import heavy libraries such as torch inside
the hook, because orch also loads plugins in processes that must stay small.

The core imports no plugin, so a class of the runtime or of another plugin appears here as `Any` or `object`. The hook's
docstring then names the class.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pluggy

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.cluster_state import View
from orch_core.contracts.consensus import Consensus, ReplicaSpec
from orch_core.contracts.dataset import Dataset
from orch_core.contracts.exporter import Dashboard, Exporter, ProcessResource
from orch_core.contracts.guard import Guard
from orch_core.contracts.job import JobSpec
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.contracts.observer import Observer
from orch_core.contracts.options import Option, OptionValue
from orch_core.contracts.summary import Summary
from orch_core.contracts.sync import GradientSync
from orch_core.contracts.wrapper import Unwrapped

if TYPE_CHECKING:
    import click

PROJECT = "orch"

hookspec = pluggy.HookspecMarker(PROJECT)
#: The decorator that marks a function as a hook. The function has the hook's name, and may omit any of the hook's
#: arguments. For an example, see docs/reference/hooks.md.
hookimpl = pluggy.HookimplMarker(PROJECT)


# ---- factories: one per kind -----------------------------------------------------------------------------------------


@hookspec(firstresult=True)
def orch_make_consensus(spec: ReplicaSpec, options: Mapping[str, OptionValue]) -> Consensus | None:
    """Create one coordinator's replica of the job's shared state (group ``orch.consensus``, `--consensus NAME`).

    Called once per coordinator process, and by `orch run --on` to inspect a replica that it never starts. Open
    connections and files in ``start()``, not here.

    Args:
        spec: The replica's id, peers and folder, and the values of `--consensus-opt` as strings.
        options: The validated and converted value of every option that ``orch_add_options`` declares.

    Returns:
        The replica, or None if the plugin cannot serve `spec`, which makes the coordinator exit with an error.
    """


@hookspec(firstresult=True)
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync[Any] | None:
    """Create the strategy that combines the workers' gradients in each step (group ``orch.sync``, `--sync NAME`).

    Called once in each worker before its first step. The process from which workers are forked also calls the hook to
    preload the plugin's imports, and discards the result.

    Args:
        options: The validated and converted value of every option that ``orch_add_options`` declares.

    Returns:
        The strategy. Returning None is an error.

    Example::

        from orch_core.hookspecs import hookimpl

        @hookimpl
        def orch_make_sync(options):
            from orch_sync_topk.strategy import TopK

            return TopK(ratio=options["ratio"])
    """


@hookspec(firstresult=True)
def orch_make_guard(options: Mapping[str, OptionValue]) -> Guard | None:
    """Create the guard, which checks each step for faults such as a NaN loss (group ``orch.guard``, `--guard NAME`).

    Called once per worker process, before its first step. `orch run` also calls it to check the options, and discards
    the result.

    Args:
        options: The validated and converted value of every option that ``orch_add_options`` declares.

    Returns:
        The guard. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_make_observer(options: Mapping[str, OptionValue]) -> Observer | None:
    """Create an observer, which receives a job's events (group ``orch.observer``, `--observer NAME`).

    Called in the observer's own process. The `orch` command also calls the hook earlier, to check the options.

    Args:
        options: The validated and converted value of every option that ``orch_add_options`` declares.

    Returns:
        The observer. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_make_checkpoint_store(url: str) -> CheckpointStore | None:
    """Open the storage for checkpoints at `url`, such as a folder or an S3 bucket (group ``orch.checkpoint``).

    Called in each process that writes or reads checkpoints, possibly several times.

    Args:
        url: The location of the checkpoints. Its scheme selects the plugin of that name. The key KEY in the store at
            URL/JOB must be the key JOB/KEY in the store at URL.

    Returns:
        The store, or None if the plugin does not handle this URL, which is an error.
    """


@hookspec(firstresult=True)
def orch_make_exporter(resource: ProcessResource, options: Mapping[str, OptionValue]) -> Exporter | None:
    """Create the telemetry exporter of this process (group ``orch.telemetry``, `--telemetry NAME`).

    Called once, early, in each process of a job. The process from which workers are forked also calls the hook, but
    never starts the exporter, and so does the `orch` command in order to check the values of `--telemetry-opt`. So
    start threads and open connections only in :meth:`.Exporter.start`.

    Args:
        resource: The identity of this process.
        options: The validated and converted value of every option that ``orch_add_options`` declares.

    Returns:
        The exporter, or None to export nothing from this process.
    """


@hookspec(firstresult=True)
def orch_attach_exporter(resource: ProcessResource, receiver: str, token: str) -> Exporter | None:
    """Create an exporter for a dashboard that has attached to the running job (group ``orch.telemetry``).

    Called in a background thread of each agent and coordinator, once for each dashboard. The job's own exporter may be
    running too, so this one must leave the global OpenTelemetry providers alone. It gets its data from a
    ``telemetry.Tap``, which is internal and may change in any release.

    Args:
        resource: The identity of this process.
        receiver: The dashboard's ``host:port``.
        token: The job's token, from which both sides derive their TLS certificates.

    Returns:
        The exporter, or None to send nothing from this process.
    """


@hookspec(firstresult=True)
def orch_make_dashboard(job: JobSpec, folder: Path, port: int, host: str, url: str) -> Dashboard | None:
    """Create the live web page of a job (group ``orch.dashboard``, `--dashboard-plugin NAME`).

    Called by the agent or by `orch dashboard`, and again whenever a multi-host job restarts or moves its dashboard. The
    page must require a token unless it listens on loopback without a proxy.

    Args:
        job: The job's settings.
        folder: The job's folder.
        port: The port to listen on; if it is taken, prefer the next free one. 0 means any free port.
        host: The address to listen on.
        url: The URL at which a proxy publishes the page, or "".

    Returns:
        The dashboard, or None if there is no page.
    """


@hookspec(firstresult=True)
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Launcher | None:
    """Create the launcher that starts a job's agents on other hosts (group ``orch.launch``, `--on NAME:TARGET`).

    Called several times for one job: by `orch run`, by commands that look for the job, and by an agent that takes over
    from a lost submitting host. Do not start any agent yet.

    Args:
        target: The TARGET part of `--on`.
        options: The `--on-opt` values, unvalidated, because a backend may accept arbitrary options.
        agent: The command to run on each host.

    Returns:
        The launcher. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Adapt a training framework to orch (group ``orch.integration``).

    The plugin's name is the name of the framework's module. The hook is called in each worker right after the script
    imports that module. The result is ignored.

    Args:
        after_import: ``after_import(name, act)`` calls `act` once the script has also imported the module `name`. Use
            it for submodules of the framework instead of importing them here.
    """


@hookspec(firstresult=True)
def orch_prepare_program(package: str) -> None:
    """Prepare a worker to run an installed program that uses this plugin's framework (group ``orch.integration``).

    Called before the program starts, because it may import the framework late. The result is ignored. This hook may
    change in any release.

    Args:
        package: The program's top-level package.
    """


@hookspec(firstresult=True)
def orch_autosave(after_import: Callable[[str, Callable[[], object]], None], autosave: Any) -> None:
    """Make a framework save and resume under `orch torchrun --autosave` (group ``orch.integration``).

    Called in each rank in place of :func:`orch_integrate`. The result is ignored. This hook may change in any release.

    Args:
        after_import: See :func:`orch_integrate`.
        autosave: The rank's ``orch_torchrun.api.Autosave``.
    """


@hookspec(firstresult=True)
def orch_unwrap_command(name: str, args: Sequence[str]) -> Unwrapped | None:
    """Find the script that a command such as `accelerate launch` would start (group ``orch.wrapper``).

    Called by the `orch` command when the user types the plugin's name instead of a script. Do not import torch here.

    Args:
        name: The name of the command, which is also the plugin's name.
        args: The command's arguments.

    Returns:
        The script and its settings. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_open_dataset(source: object) -> Dataset | None:
    """Open a source of data, such as a path or a table, as a PyTorch data set (group ``orch.loader``).

    When a script calls ``run.loader``, ``run.batches`` or ``run.evaluate``, each worker tries the installed plugins
    until one returns a data set. Return the same samples on every worker: orch shuffles and divides them itself.

    Args:
        source: The object that the script has passed as its data set.

    Returns:
        An object with ``__len__`` and ``__getitem__``, or an IterableDataset. None if the plugin cannot read `source`.
    """


@hookspec(firstresult=True)
def orch_make_loader(dataset: Dataset, options: Mapping[str, Any], steps: Any, prepared: Any) -> object | None:
    """Create a loader that orders a data set's samples and divides them among the workers (group ``orch.loader``).

    For each of the script's data sets, each worker tries the installed plugins until one returns a loader. orch's own
    plugins are tried last. The types of this hook may change in any release, so prefer :func:`orch_open_dataset`.

    Args:
        dataset: The script's data set.
        options: `batch_size`, `seed`, `device`, and the script's other DataLoader arguments.
        steps: The runtime's `StepDriver`, which tracks the current epoch and step.
        prepared: The runtime's `Prepared`, which has the script's models.

    Returns:
        The runtime's `Loader`, or None if the plugin does not read this kind of data set.
    """


@hookspec(firstresult=True)
def orch_make_command(name: str) -> click.Command | None:
    """Create the click command for `orch NAME` (group ``orch.command``).

    Called only when the command is used: `orch --help` shows the description of the plugin's distribution and imports
    nothing. A distribution with several commands adds an entry point in the group ``orch.help``, which names a mapping
    from each command to its summary.

    Args:
        name: The name of the command, which is also the plugin's name.

    Returns:
        The command, whose callback returns the exit code. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_make_panel(jobs: Sequence[Any]) -> object | None:
    """Create the content of a tab on the dashboard's Runs page (group ``orch.panel``). The plugin's name is its title.

    Called when a viewer opens the tab, and again when the selection of jobs changes. An exception is shown in that tab.

    Args:
        jobs: The selected jobs, as `orch_jobs.Job` objects; at least one.

    Returns:
        Anything that Panel can display. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_make_live_panel() -> object | None:
    """Create a live card or page of the dashboard (group ``orch.panel``).

    Called once for each browser tab. An exception is shown in a card of its own.

    Returns:
        A `Card` of `orch_dashboard_panel.pages`, which is added to the Overview, or a `Page`. None adds nothing.
    """


@hookspec(firstresult=True)
def orch_choose_telemetry() -> str | None:
    """Return the name of the telemetry plugin that this dashboard needs, or None (group ``orch.dashboard``).

    Called when a command line with `--dashboard` is parsed, and when a dashboard attaches to a running job.
    `--telemetry` replaces the result as the job's own exporter.
    """


@hookspec(firstresult=True)
def orch_check_alerts(path: Path) -> str | None:
    """Validate a file of alert rules for `orch alerts check` (group ``orch.dashboard``).

    Args:
        path: The file to check.

    Returns:
        A one-line summary of the rules and any warnings, or None if this dashboard does not support alerts.

    Raises:
        ConfigurationError: The file is invalid. The message is one sentence that includes the line number.
    """


# ---- modes: a command plugin whose jobs do not use orch's training protocol ------------------------------------------


@hookspec(firstresult=True)
def orch_make_leader_rules() -> object | None:
    """Create the leader's decision logic for a command that runs jobs in its own way, such as `orch torchrun`.

    Called once in each coordinator of a job whose `JobSpec.mode` names this plugin (group ``orch.command``). The types
    involved are internal, and may change in any release.

    Returns:
        The runtime's `Rules`. Returning None is an error.
    """


@hookspec(firstresult=True)
def orch_make_workers(host: Any) -> object | None:
    """Create the object that starts and supervises one host's workers, for a command such as `orch torchrun`.

    Called once in each agent that runs workers, if `JobSpec.mode` names this plugin. The types involved are internal,
    and may change in any release.

    Args:
        host: The runtime's `Host`, through which the plugin starts processes.

    Returns:
        The runtime's `LocalWorkers`. Returning None is an error.
    """


# ---- options ---------------------------------------------------------------------------------------------------------


@hookspec(firstresult=True)
def orch_add_options() -> Sequence[Option] | None:
    """Declare the options that users can give to this plugin, for example with `--sync-opt` or `--guard-opt`.

    Called when the command line is parsed, and again in each process that calls the plugin's factory hook.

    Returns:
        The options, or None if the plugin has none.
    """


@hookspec(firstresult=True)
def orch_count_servers(options: Mapping[str, OptionValue]) -> int | None:
    """Return the number of parameter servers that this sync strategy needs in addition to the job's workers.

    Called once, when the command line is parsed. Servers are workers that compute no gradients;
    :meth:`.GradientSync.owners` decides which parameters they own.

    Args:
        options: The converted options, as for ``orch_make_sync``.

    Returns:
        The number of servers, or None for no servers.
    """


# ---- notifications: in the agent, one plugin at a time; one that raises is reported and not called again -----------


@hookspec
def orch_run_started(job: JobSpec, folder: Path) -> None:
    """Notify the plugin that a job has started: its folder exists and its first coordinators are running.

    The result is ignored.

    Args:
        job: The job's settings.
        folder: The job's folder.
    """


@hookspec
def orch_view_changed(view: View) -> None:
    """Notify the plugin that the *view*, the list of workers that train together, has changed.

    Views arrive in order, each at most once. A short-lived view may be left out. The result is ignored.

    Args:
        view: The new list of workers, with the reason for the change.
    """


@hookspec
def orch_run_ended(summary: Summary) -> None:
    """Notify the plugin that the job has ended and its processes have exited. The result is ignored.

    Args:
        summary: The job's outcome, as `--summary` writes it.
    """
