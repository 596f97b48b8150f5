"""The declarations of the options of `orch run`, with their help texts, defaults and validators.

An option that is declared with `_stored` takes its default from a field of :class:`JobSpec` and is stored in it. A new
option therefore needs a field and an entry here. Values that depend on other options are computed in
:mod:`orch_runtime.frontend.options.run_options`.
"""

from pathlib import Path
from typing import Any

import click

from orch_core.contracts.guard import DEFAULT_GUARD, parse_steps
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.launcher_options import on_options
from orch_runtime.frontend.options.observer_options import observer_options
from orch_runtime.frontend.options.run_checks import Check, checked_by
from orch_runtime.frontend.options.shared import DASHBOARD_HOST, DASHBOARD_PORT

DEFAULTS = JobSpec(JobName(""))
COORDINATORS = 3


def declared() -> list[click.Parameter]:
    return [
        _worker_count(
            "--workers",
            "Number of workers. Default: as many as the GPUs can hold; without GPUs, as the cores can, up to 4.",
        ),
        _stored(
            "--procs-per-worker",
            "K",
            "Processes per worker, for a model that the script shards over run.mesh(). Each gets a GPU of its own.",
            checks.processes,
            type=int,
        ),
        _worker_count("--min-workers", "Pause training while there are fewer workers than this.  [1]"),
        _worker_count("--max-workers", "Upper limit for `orch scale`. Default: 1024, the most that orch supports."),
        _option(
            "--shards",
            "V",
            "Cut each batch into V parts (shards), even after `orch scale`. Jobs with the same seed and shards end "
            "with the same weights, bit for bit. 3,5@120: 3 shards, and 5 from step 120 on. Default: one per worker.",
            envvar="ORCH_SHARDS",
            callback=checked_by(checks.reshardings),
        ),
        _stored(
            "--recut-after",
            "SECONDS",
            "Cut each batch into fewer shards once a worker has been missing this long, so that the others share it "
            "evenly, until that worker is back. The weights then depend on when that happens; the summary shows how "
            "to repeat them. Default: never.",
            checks.seconds,
            field="recut_after_s",
            type=float,
        ),
        click.Option(
            ["--per-worker-batches"],
            is_flag=True,
            help="For scripts with the Trainer, Accelerate or Lightning: give each worker a whole batch, as torchrun "
            "does. The global batch stays as it is at the job's first start. Default: all workers share one batch.",
        ),
        click.Option(
            ["--mixed-hardware"],
            is_flag=True,
            help="Admit workers with other GPU models or CPU generations. Their states drift apart, so one is copied "
            "to the others at every check and checkpoint, and the result is not bit-exact.",
        ),
        _stored("--seed", "S", "Seed of all random numbers.", checks.seed, type=int, envvar="ORCH_SEED"),
        _stored("--sync", "NAME", "Plugin that exchanges gradients."),
        click.Option(
            ["--sync-opt", "sync_options"],
            metavar="K=V",
            help="An option of that plugin. Can be given several times.",
            multiple=True,
            callback=checked_by(checks.sync_options),
        ),
        _option(
            "--guard",
            "NAME|off",
            "Plugin that judges each step. The default one stops the job once its weights are not finite, and reports "
            "spikes.",
            default=DEFAULT_GUARD,
            envvar="ORCH_GUARD",
            callback=lambda ctx, param, name: "" if name == "off" else name,
        ),
        click.Option(
            ["--guard-opt", "guard_options"],
            metavar="K=V",
            help="An option of that plugin, such as non-finite=skip. Can be given several times.",
            multiple=True,
            envvar="ORCH_GUARD_OPT",
            callback=checked_by(checks.sync_options),
        ),
        _option(
            "--skip-steps",
            "STEPS",
            "Let these steps change nothing, such as 7,248-300. Can be given several times.",
            multiple=True,
            envvar="ORCH_SKIP_STEPS",
            callback=checked_by(_skip_steps),
        ),
        _option(
            "--coordinators",
            "N",
            "Number of coordinators: 1, 3, 5, ... Dead workers can be replaced while more than half of the "
            f"coordinators are alive. With --on they run on different hosts, and 1 stays here.  [{COORDINATORS}]",
            type=int,
            default=COORDINATORS,
            callback=checked_by(checks.coordinators),
        ),
        _stored("--consensus", "NAME", "Plugin that keeps the coordinators in agreement."),
        click.Option(
            ["--consensus-opt", "consensus_options"],
            metavar="K=V",
            help="An option of that plugin. Can be given several times.",
            multiple=True,
            callback=checked_by(checks.sync_options),
        ),
        _stored("--telemetry", "NAME", "Telemetry plugin. otlp sends to OTEL_EXPORTER_OTLP_ENDPOINT.  [none]"),
        _stored(
            "--max-restarts",
            "N",
            "Fail the job if one worker needs more than N restarts within 10 minutes.",
            checks.from_0,
            type=int,
        ),
        _stored(
            "--check-every", "N", "Check every N steps that all workers have the same state.", checks.from_1, type=int
        ),
        _stored(
            "--main-timeout",
            "SECONDS",
            "How long a job waits for a new main worker, if the script saves or logs only there. After that it fails "
            "with a checkpoint. 0: keep training meanwhile, and skip that code.",
            lambda option, value: value and checks.seconds(option, value),
            field="main_timeout_s",
        ),
        _stored(
            "--step-timeout",
            "SECONDS|off",
            "Replace a worker that hangs once the others have waited for it this long. Choose more than the longest "
            "forward and backward pass takes; a worker's first one is slower than the others. off: only report hangs. "
            "Default: replace a worker whose GPU hangs, and only report a hang in your script.",
            _step_timeout,
            field="step_timeout_s",
        ),
        _stored(
            "--health-check",
            "COMMAND",
            "Shell command that must succeed on a host before it gets workers. Default: each host's ORCH_HEALTH_CHECK.",
        ),
        _stored("--device-patience", "SECONDS", "For tests.", checks.seconds, field="device_patience_s", hidden=True),
        _stored(
            "--deal",
            "fluid|equal",
            "fluid: slow workers get fewer shards. equal: every worker gets the same number. The weights do not depend "
            "on it.",
            type=click.Choice(["fluid", "equal"]),
        ),
        _stored(
            "--transport",
            "auto|links|collective",
            "How gradients travel. links: through the host's memory and TCP. collective: by NCCL, or gloo on CPUs. "
            "auto: collective on GPUs. The weights do not depend on it.",
            type=click.Choice(["auto", "links", "collective"]),
        ),
        _stored(
            "--overlap",
            "auto|on|off",
            "Exchange gradients during the backward pass. auto: on GPUs and over slow networks. The weights do not "
            "depend on it.",
            type=click.Choice(["auto", "on", "off"]),
        ),
        _stored(
            "--interface",
            "NAME[,NAME]",
            "Network interface between the workers of several hosts, such as ib0. Each host takes the first of these "
            "that it has.  [that of the route to the coordinators]",
            checks.interface_names,
        ),
        _option(
            "--checkpoint",
            "URL|off",
            "Where to write checkpoints: a folder, or a URL such as s3://bucket/folder.  [in the job's folder]",
        ),
        _option(
            "--checkpoint-every",
            "N|Ts",
            f"Write a checkpoint every N steps, or every T seconds.  [{DEFAULTS.checkpoint_every_s:.0f}s]",
            default=f"{DEFAULTS.checkpoint_every_s:.0f}s",
            callback=checked_by(checks.interval),
        ),
        _stored("--keep-last", "N", "Keep the newest N checkpoints.", checks.from_1, type=int),
        _option(
            "--keep-older",
            "N",
            f"Keep N older checkpoints, too, spread over the whole run.  [{DEFAULTS.keep_older}; 0 with --keep-last]",
            type=int,
            callback=checked_by(checks.from_0),
        ),
        _stored(
            "--keep-best",
            "METRIC",
            "Keep the checkpoint with the best value of this name that your script logs: the lowest loss or error, the "
            "highest accuracy. For other names give max:NAME or min:NAME.",
            checks.metric,
        ),
        _stored(
            "--grace",
            "SECONDS",
            "Time from SIGTERM or Ctrl-C until the job is killed, to finish the step and save the state.",
            checks.seconds,
            field="grace_s",
            type=float,
        ),
        click.Option(
            ["--no-integrations", "integrations"],
            flag_value=False,
            default=True,
            help="Leave frameworks alone that the script imports. By default transformers' Trainer trains on orch.",
        ),
        click.Option(
            ["--resume"],
            is_flag=True,
            help="Continue from the newest checkpoint. It is that of --job, or of this script's newest job, whose "
            "options apply unless you give others. With --checkpoint the job may have run on another machine: only "
            "its checkpoints are needed.",
        ),
        _option(
            "--resume-from",
            "CHECKPOINT",
            "Continue from this checkpoint: its name, as `orch checkpoint ls` shows it, its step, or `best`. The name "
            "of a run stands for its newest one.",
        ),
        click.Option(
            ["--auto-resume"],
            is_flag=True,
            help="As --resume, but begin the job if there is nothing to continue from yet: for platforms that repeat "
            "the same command after each failure.",
        ),
        _option(
            "--without",
            "OPTION|all",
            "Do not take over this option of the resumed job, such as keep-best. Can be given several times.",
            multiple=True,
            callback=checked_by(_flags),
        ),
        click.Option(["--no-dashboard"], is_flag=True, help="The same as --without dashboard."),
        _option(
            "--job",
            "NAME",
            "Name of the job and of its folder. Default: the script's name and the time.",
            callback=checked_by(checks.job_name),
        ),
        _option(
            "--summary",
            "FILE",
            "Write a summary of the job to FILE, as JSON.",
            type=click.Path(path_type=Path),
            envvar="ORCH_SUMMARY",
            callback=checked_by(checks.summary_file),
        ),
        click.Option(
            ["--dashboard"],
            is_flag=True,
            help="Serve a live web page for the job. Needs a plugin such as orch-dashboard-panel.",
        ),
        _option("--dashboard-plugin", "NAME", f"Plugin that serves the web page.  [{DEFAULTS.dashboard_plugin}]"),
        _option(
            "--dashboard-port",
            "PORT",
            f"Port of the web page. If it is in use, the next free one. 0: any free port.  [{DASHBOARD_PORT}]",
            type=click.IntRange(0, 65_535),
        ),
        _option(
            "--dashboard-host",
            "ADDRESS",
            "Address on which the web page can be reached, such as 0.0.0.0 for all of this host. It then asks for a "
            f"token, which is printed.  [{DASHBOARD_HOST}]",
        ),
        _option(
            "--dashboard-url",
            "URL",
            "Where a reverse proxy shows the web page: https://cluster.example/jobs/demo/",
            callback=checked_by(checks.page_url),
        ),
        *observer_options(),
        *on_options(),
        _option(
            "--config",
            "FILE|off",
            "TOML file whose table [run] sets options. Default: orch.toml or pyproject.toml in the working directory.",
            type=click.Path(readable=False),
        ),
        _option("--profile", "NAME", "Also apply the table [profile.NAME] of that file."),
        click.Option(["--show-config"], is_flag=True, help="Print each setting with its origin, and start nothing."),
        click.Option(["-m", "module"], metavar="MODULE", help="Run a module, as in python -m.", expose_value=False),
    ]


def _option(name: str, metavar: str, text: str, **more: Any) -> click.Option:
    return click.Option([name], metavar=metavar, help=text, **more)


def _worker_count(name: str, text: str) -> click.Option:
    return _option(name, "N", text, type=int, callback=checked_by(checks.worker_count))


def _stored(
    name: str, metavar: str, text: str, check: Check | None = None, *, field: str | None = None, **more: Any
) -> click.Option:
    """Declare an option whose value is stored directly in a :class:`JobSpec` field, which also supplies its default.

    `field` names the field if it differs from the option's name.
    """
    field = field or name.removeprefix("--").replace("-", "_")
    default = getattr(DEFAULTS, field)
    if default not in (None, ""):
        text += f"  [{default:g}]" if isinstance(default, float) else f"  [{default}]"
    callback = None if check is None else checked_by(check)
    return click.Option([name, field], metavar=metavar, help=text, default=default, callback=callback, **more)


def _step_timeout(option: str, value: str) -> float:
    """Return the value of ``--step-timeout`` in seconds, or 0 for "off"."""
    if value == "off":
        return 0.0
    try:
        return checks.seconds(option, float(value))
    except ValueError:
        checks.refuse(f"{option} must be a number of seconds or off, not {value!r}")


def _skip_steps(option: str, values: tuple[str, ...]) -> str:
    """Return the values of ``--skip-steps`` as one."""
    text = ",".join(values)
    try:
        parse_steps(text)
    except ValueError as error:
        checks.refuse(f"{option} is {text!r}: {error}")
    return text


def _flags(option: str, values: tuple[str, ...]) -> tuple[str, ...]:
    """Return the flags that the values of ``--without`` name."""
    known = [param.opts[0] for param in declared()]
    names = [name.removeprefix("--").replace("_", "-") for value in values for name in value.split(",")]
    for name in names:
        if name != "all" and f"--{name}" not in known:
            checks.refuse(f"{option} {name!r} names no option of `orch run`: give one such as keep-best, or all")
    return tuple(known if "all" in names else (f"--{name}" for name in names))
