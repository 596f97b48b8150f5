"""The `orch demo` subcommand, which lists the scenarios, or runs one and writes a report."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import click

from orch_core.contracts.errors import ConfigurationError

if TYPE_CHECKING:
    from orch_demo.scenario_context import Scenario, Stage

NAMES = ("baseline", "scaling", "faults", "partition", "efficiency", "storm", "poison", "night")
REPORTS = "orch-demo"  # in the current folder
PANEL = ("dashboard", "panel")


@click.command("demo", short_help="Run a demo of orch on this machine, and check its results.")
@click.argument("name", required=False, metavar="[NAME]")
@click.option("--dashboard", is_flag=True, help="Show the demo's job in the dashboard.")
@click.option(
    "--report",
    "folder",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help=f"Where report.html and report.json are written.  [{REPORTS}/NAME-1, -2, ...]",
)
@click.option("--short", is_flag=True, help="Measure for a shorter time.")
def command(name: str | None, dashboard: bool, folder: Path | None, short: bool) -> int:
    """Run a demo on this machine. Most take about a minute. Without NAME: list them.

    Nothing is simulated. A demo starts real jobs, disturbs them, and ends with a table of what it claims and what it
    has measured. The exit code is 0 if all claims hold, else 1.
    """
    try:
        return _run(name, folder, dashboard=dashboard, short=short)
    except KeyboardInterrupt:
        click.echo("\nInterrupted. All processes of the demo have ended.")
        raise click.Abort from None


def _run(name: str | None, folder: Path | None, *, dashboard: bool, short: bool) -> int:
    scenarios = load()
    if name is None:
        click.echo(listing(scenarios))
        return 0
    if name not in scenarios:
        raise ConfigurationError(f"there is no demo {name!r}: choose one of {', '.join(scenarios)}")
    from orch_demo.scenario_context import Stage

    interrupt_on_signals()
    where = claim_folder(name, folder)
    return play(scenarios[name], Stage(where, dashboard=dashboard and _has_dashboard(), short=short))


def interrupt_on_signals() -> None:
    """Raise KeyboardInterrupt at each signal that asks this process to end, so that its jobs are always cleaned up."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):  # shells start background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)


def load() -> Mapping[str, Scenario]:
    return {name: import_module(f"orch_demo.scenarios.{name}").SCENARIO for name in NAMES}


def listing(scenarios: Mapping[str, Scenario]) -> str:
    lines = [f"  {name:12}{one.about}  [{one.lasts_s} s]" for name, one in scenarios.items()]
    return "\n".join(
        ["Each demo trains a real job on this machine:", "", *lines, "", "Start one with `orch demo NAME`."]
    )


def play(scenario: Scenario, stage: Stage) -> int:
    """Run a scenario, write its report, and return the exit code: 0 if all claims hold, else 1."""
    from orch_demo import report
    from orch_demo.claims import Claim
    from orch_testing.live import Hung, Refused

    click.echo(f"{scenario.about}.\n\n{report.wrapped(scenario.plan)}\nThis takes about {scenario.lasts_s} s.\n")
    try:
        scenario.play(stage)
    except (Hung, Refused) as error:
        sentence, _, more = str(error).partition("\n")
        stage.say(f"This demo did not finish: {sentence}")
        stage.claim(Claim.broken("The demo runs to its end"))
        click.echo(more, err=True)
    page = report.write(scenario, stage)
    click.echo(f"\n{report.table(stage.claims)}\n{report.verdict(stage.claims).capitalize()}.")
    click.echo(f"Report: {page}")
    return 0 if all(claim.holds for claim in stage.claims) else 1


def claim_folder(name: str, asked: Path | None) -> Path:
    """Return an empty folder for the report, creating it if necessary.

    Raises:
        ConfigurationError: The folder `asked` is not empty or cannot be created.
    """
    if asked is not None:
        try:
            asked.mkdir(parents=True, exist_ok=True)
            if any(asked.iterdir()):
                raise ConfigurationError(f"--report {asked}: the folder is not empty; give a new one")
        except OSError as error:
            raise ConfigurationError(f"--report {asked}: {error.strerror}") from error
        return asked.absolute()
    number = 1
    while True:
        folder = Path(REPORTS).absolute() / f"{name}-{number}"
        try:
            folder.mkdir(parents=True)
            return folder
        except FileExistsError:
            number += 1
        except OSError:  # the current folder is not writable
            return Path(tempfile.mkdtemp(prefix=f"{REPORTS}-{name}-"))


def _has_dashboard() -> bool:
    from orch_core import plugins

    if plugins.installed().has(*PANEL):
        return True
    click.echo(f"This demo runs without a dashboard, because {plugins.missing(*PANEL)}.\n")
    return False
