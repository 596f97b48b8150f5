"""Every hook of orch: the plugin author's manual.

A plugin is a distribution of its own with one entry point, in the group of its kind, whose value is a module that
imports little::

    # pyproject.toml of the distribution orch-sync-topk, package orch_sync_topk
    [project.entry-points."orch.sync"]
    topk = "orch_sync_topk.plugin"

    # orch_sync_topk/plugin.py
    from orch_core.hookspecs import hookimpl

    @hookimpl
    def orch_make_sync(options):
        from orch_sync_topk.strategy import TopK    # heavy imports sit inside the hook's body

        return TopK()

Only the plugins that a job has chosen by kind and name are loaded, so a module may be imported in a process that must
stay small. A hook takes any subset of the arguments named here, by name. Each kind has one factory, which the plugin
must implement; ``orch_add_options``, ``orch_count_servers`` and the broadcasts are optional.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pluggy

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.cluster_state import View
from orch_core.contracts.consensus import Consensus, ReplicaSpec
from orch_core.contracts.exporter import Dashboard, Exporter, ProcessResource
from orch_core.contracts.job import JobSpec
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.contracts.options import Option, OptionValue
from orch_core.contracts.summary import Summary
from orch_core.contracts.sync import GradientSync

if TYPE_CHECKING:
    import click

PROJECT = "orch"

hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


# ---- factories: one per kind -----------------------------------------------------------------------------------------


@hookspec(firstresult=True)
def orch_make_consensus(spec: ReplicaSpec) -> Consensus | None:
    """Make one replica of a consensus backend (group ``orch.consensus``, `--consensus NAME`).

    Called once per coordinator process, before its event loop runs anything else. Must not connect or open files:
    that is ``start()``. None: this plugin cannot serve `spec`, which ends the coordinator with an error.
    """


@hookspec(firstresult=True)
def orch_make_sync(options: Mapping[str, OptionValue]) -> GradientSync[Any] | None:
    """Make a gradient sync strategy (group ``orch.sync``, `--sync NAME`).

    Called once per worker process, when the layout of the buckets is known and before step 0. `options` holds every
    option that ``orch_add_options`` declares, checked and converted. None is an error.
    """


@hookspec(firstresult=True)
def orch_make_checkpoint_store(url: str) -> CheckpointStore | None:
    """Open a store for checkpoints (group ``orch.checkpoint``). The plugin's name is the scheme of `url`.

    Called once per process that writes or reads checkpoints. None: the URL is not for this plugin, which is an error.
    """


@hookspec(firstresult=True)
def orch_make_exporter(resource: ProcessResource) -> Exporter | None:
    """Make the exporter of this process's telemetry (group ``orch.telemetry``, `--telemetry NAME`).

    Called once per process of a job, early, and in the process from which workers are forked, where the result is not
    started: start threads and open connections in ``start()``. None: nothing is exported from this process.
    """


@hookspec(firstresult=True)
def orch_make_dashboard(job: JobSpec, folder: Path, port: int, host: str, url: str) -> Dashboard | None:
    """Make the live page of a job (group ``orch.dashboard``).

    Called once, by the agent or by `orch dashboard`; `folder` is the job's. Port 0 means any free one, another number
    means that port or the next free one. `host` is the address to listen on. `url` is where a proxy shows the page to
    others, or "". Off loopback, and behind a proxy, the page must ask for a token. None: there is no page.
    """


@hookspec(firstresult=True)
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Launcher | None:
    """Make what starts a job's agents on other hosts (group ``orch.launch``, `--on NAME:TARGET`).

    Called by the command that starts the job, or goes on with it. `options` are those of `--on-opt`, as typed: an
    engine may have any number of its own. `agent` is what it should start, but not yet. None is an error.
    """


@hookspec(firstresult=True)
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Fit a framework to orch (group ``orch.integration``). The plugin's name is the module that it waits for.

    Called in each worker whose script has imported that module, before the script goes on. ``after_import(name, act)``
    calls `act` once the script has imported the module `name`, too, such as a part of the framework: import no such
    part here. The result is ignored.
    """


@hookspec(firstresult=True)
def orch_make_command(name: str) -> "click.Command | None":
    """Return the click command for `orch NAME` (group ``orch.command``). The plugin's name is the command's.

    Called only when that command is used: `orch --help` lists it with the description of its distribution, and imports
    nothing. The command's callback returns the exit code. None is an error.
    """


@hookspec(firstresult=True)
def orch_check_alerts(path: Path) -> str | None:
    """Read a file of alert rules for `orch alerts check` (group ``orch.dashboard``); one line that says what is in it.

    Raises ConfigurationError, one sentence with the line in the file. None: this dashboard has no alerts.
    """


# ---- options ---------------------------------------------------------------------------------------------------------


@hookspec(firstresult=True)
def orch_add_options() -> Sequence[Option] | None:
    """Declare what `--sync-opt KEY=VALUE` and the like accept for this plugin. There is no second mechanism.

    Called when the command line is read and again in each process that makes the object. None: it has no options.
    """


@hookspec(firstresult=True)
def orch_count_servers(options: Mapping[str, OptionValue]) -> int | None:
    """How many dedicated servers a job with this sync strategy has, in addition to its workers.

    Called once, when the command line is read. Servers are workers that compute no gradients; the
    strategy decides what they own (:meth:`GradientSync.owners`). None: there are none.
    """


# ---- broadcasts: in the agent only, one plugin at a time; one that raises is reported and not called again -----------


@hookspec
def orch_run_started(job: JobSpec, folder: Path) -> None:
    """A job has started: its folder exists and its first coordinators run. The result is ignored."""


@hookspec
def orch_view_changed(view: View) -> None:
    """A view has been installed. Called once per view that the agent sees, in order; may skip some. Result ignored."""


@hookspec
def orch_run_ended(summary: Summary) -> None:
    """The job is over and its processes have ended; `summary` is what `--summary` writes. The result is ignored."""
