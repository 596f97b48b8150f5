"""The options of `orch run --on`, which starts a job's agents on other hosts through a launcher backend."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import click

from orch_core import plugins
from orch_runtime.frontend.options import run_checks as checks

# The options that require --on.
NEEDED = ("on_options", "per_host", "spare_hosts", "send_folder", "host", "insecure", "dry_run")
NAMES = ("on", "detach", *NEEDED)


@dataclass(frozen=True, slots=True)
class On:
    """The validated `--on` options: which launcher backend starts the job's agents, and how."""

    backend: str  # the name of the launcher plugin
    target: str  # the text after the colon: `h1,h2` in `ssh:h1,h2`
    options: Mapping[str, str]
    per_host: int | None  # workers per host; None lets the backend decide
    host: str | None  # address at which other hosts reach this one; None derives it from the route
    insecure: bool
    dry_run: bool
    detach: bool = False
    spares: int = 0
    grace_s: float | None = None  # None lets the backend decide
    counts_coordinators: bool = False  # `--coordinators` was given
    sends_folder: bool = False

    def __str__(self) -> str:
        return f"{self.backend}:{self.target}" if self.target else self.backend


def on_options() -> list[click.Parameter]:
    return [
        click.Option(
            ["--on"],
            metavar="ENGINE",
            help="Use other hosts: ssh:HOST,HOST, ssh:@HOSTFILE, slurm, kubernetes or ray. This command starts the "
            "workers there, and replaces lost ones. Needs --workers.",
        ),
        click.Option(
            ["--on-opt", "on_options"],
            metavar="K=V",
            help="An option of that launcher, such as partition=gpu. Can be given several times.",
            multiple=True,
            callback=checks.checked_by(checks.sync_options),
        ),
        click.Option(
            ["--per-host"],
            metavar="N",
            type=int,
            help="With --on: workers on each host. Default: ssh shares them out; the others: as many as the GPUs "
            "that a host has by --on-opt can hold, or one.",
            callback=checks.checked_by(checks.from_1),
        ),
        click.Option(
            ["--spare-hosts"],
            metavar="N",
            type=int,
            help="With --on: keep N more hosts ready, so that a lost one is replaced without waiting in a queue.  [0]",
            callback=checks.checked_by(checks.from_0),
        ),
        click.Option(
            ["--send-folder"],
            is_flag=True,
            help="With --on: send the script's folder to the hosts, without what .gitignore lists; at most 100 MB.",
        ),
        click.Option(
            ["--detach"],
            is_flag=True,
            help="Return once training has begun. The job continues, and orch attach shows it again.",
        ),
        click.Option(
            ["--host"],
            metavar="ADDRESS",
            help="With --on: address at which the other hosts reach this one. Default: the one that it has on the way "
            "there, or its name.",
        ),
        click.Option(["--insecure"], is_flag=True, help="With --on: do not encrypt gradients and weights."),
        click.Option(["--dry-run"], is_flag=True, help="With --on: only print what would be started."),
    ]


def read(given: Mapping[str, Any], is_default: Callable[[str], bool]) -> On | None:
    """Build an `On` from click's parsed parameters, or return None if `--on` was not given."""
    if "on" not in given:
        return None  # `orch coordinator` has no --on, but has its own --insecure
    if not given["on"]:
        unused = next((name for name in NEEDED if given.get(name)), None)
        if unused is not None:
            option = "--on-opt" if unused == "on_options" else f"--{unused.replace('_', '-')}"
            checks.refuse(f"{option} has no effect without --on ENGINE: add that, or leave it out")
        return None
    backend, _, target = given["on"].partition(":")
    plugins.installed().find("launch", backend)
    if given["workers"] is None:
        checks.refuse("--on needs --workers N: this host cannot know what the others have room for")
    if given["resume_from"]:
        checks.refuse("--resume-from does not work with --on: use --resume, which takes the newest checkpoint")
    return On(
        backend,
        target,
        given["on_options"],
        given["per_host"],
        given["host"],
        given["insecure"],
        given["dry_run"],
        given["detach"],
        given["spare_hosts"] or 0,
        None if is_default("grace_s") else given["grace_s"],
        not is_default("coordinators"),
        given["send_folder"],
    )
