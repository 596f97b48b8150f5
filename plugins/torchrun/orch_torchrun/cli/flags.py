"""The declarations of the flags of `orch torchrun`: all of torchrun's, and those of `orch run` that apply."""

from typing import Any

import click

from orch_runtime.api.cli import JobCommand, declared, refuse, token_options
from orch_torchrun.settings import SIGNALS

OF_RUN = (
    *("job", "summary", "coordinators", "consensus", "consensus_options", "health_check", "pin"),
    *("telemetry", "telemetry_options"),
    *("dashboard", "dashboard_plugin", "dashboard_port", "dashboard_host", "dashboard_url"),
    *("notify", "stall_after", "observer", "observer_opt"),
    *("on", "on_options", "spare_hosts", "send_folder", "detach", "host", "ports", "dry_run"),
    *("env", "secret", "agent_prefix", "agent_python", "requeue", "max_resubmits"),
)
GROUPS = {
    "Processes": "--module --no-python --run-path --role --virtual-local-rank --signals-to-handle --shutdown-timeout",
    "Rendezvous": "--standalone --rdzv-endpoint --rdzv-backend --rdzv-id --rdzv-conf --node-rank --master-addr "
    "--master-port --local-addr",
    "Output": "--log-dir --redirects --tee --local-ranks-filter",
    **JobCommand.groups,
    "Checkpoints": "--autosave-every",
    "No effect": "--monitor-interval --exit-barrier-timeout --log-line-prefix-template --start-method",
}
REFUSED = {  # flag -> the value that is accepted because it is torchrun's default, and what to do instead
    "--logs-specs": (None, "use --log-dir, --redirects and --tee"),
    "--print-completion": (None, "it prints a completion script for torchrun itself, so run it there"),
    "--numa-binding": (None, "bind each process in the script, or with numactl and --no-python"),
    "--duplicate-stdout-filters": (None, "filter the output of orch logs"),
    "--duplicate-stderr-filters": (None, "filter the output of orch logs"),
    "--event-log-handler": ("null", "events are in events.jsonl in the job's folder, and --telemetry exports them"),
}


def of_torchrun() -> list[click.Option]:
    """Return torchrun's flags. As there, each can be set with a variable such as PET_NNODES."""
    return [
        _value("--nnodes", "N|MIN:MAX", "Number of hosts, or the range within which the job shrinks and grows.  [1]"),
        _value("--nproc-per-node", "N|gpu|cpu|auto", "Number of processes on each host.  [1]"),
        _value(
            "--max-restarts",
            "N",
            "Restart a script that resumes by itself up to N times.  [0; with --autosave or --restart-args, 3 within "
            "10 minutes]",
            type=click.IntRange(0),
        ),
        _flag("--standalone", "Run on this host only, whatever the rendezvous flags say."),
        _flag("--module", "Run SCRIPT as a module, as in python -m.", "-m"),
        _flag("--no-python", "Execute SCRIPT directly. Its steps are not observed."),
        _flag("--run-path", "Run SCRIPT with Python, even with --no-python."),
        _value("--rdzv-endpoint", "HOST[:PORT]", "With one command on each host: where the commands meet."),
        _value("--rdzv-backend", "static|c10d", "static orders the hosts by --node-rank, c10d by itself.  [static]"),
        _value("--rdzv-id", "ID", "The job's name, and the value of TORCHELASTIC_RUN_ID."),
        _value(
            "--rdzv-conf",
            "K=V,...",
            "join_timeout, last_call_timeout and keep_alive_interval in seconds, keep_alive_max_attempt and is_host.",
        ),
        _value("--node-rank", "N", "This host's position with the static backend.  [0]", type=click.IntRange(0)),
        _value("--master-addr", "HOST", "The host with --node-rank 0.  [127.0.0.1]"),
        _value("--master-port", "PORT", "The port on that host.  [29500]", type=click.IntRange(0, 65_535)),
        _value("--local-addr", "HOST", "Address at which other hosts reach this one."),
        _value("--log-dir", "FOLDER", "Where error files and redirected output go.  [in the job's folder]"),
        _value("--redirects", "N|RANK:N,...", "Write stdout (1), stderr (2) or both (3) to --log-dir instead.", "-r"),
        _value("--tee", "N|RANK:N,...", "As --redirects, but show the output, too.", "-t"),
        _value("--local-ranks-filter", "RANK,...", "Show only the output of these local ranks."),
        _value("--role", "NAME", "The value of ROLE_NAME.  [default]"),
        _flag("--virtual-local-rank", "Show each process only its own GPU, and set LOCAL_RANK to 0."),
        _value("--signals-to-handle", "NAME,...", f"Signals that end the job.  [{SIGNALS}]"),
        click.Option(
            ["--shutdown-timeout", "--grace", "grace_s"],
            metavar="SECONDS",
            type=click.FloatRange(0),
            envvar=["PET_SHUTDOWN_TIMEOUT", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"],
            help="Time from SIGTERM until the script is killed.  [30, or the launcher's default]",
        ),
        _value("--monitor-interval", "SECONDS", "Has no effect: exits are noticed at once.", type=float),
        _value("--exit-barrier-timeout", "SECONDS", "Has no effect.", type=float),
        _value("--log-line-prefix-template", "TEXT", "Has no effect: each line begins with its worker's name."),
        _value("--start-method", "METHOD", "Has no effect.", type=click.Choice(["spawn", "fork", "forkserver"])),
        *(_value(name, "X", "", hidden=True) for name in REFUSED),
    ]


def of_orch() -> list[click.Parameter]:
    """Return the flags that torchrun does not have."""
    of_run = {param.name: param for param in declared()}
    timeout = of_run["step_timeout_s"]
    assert isinstance(timeout, click.Option)
    timeout.help = (
        "End the script if it makes no step for this long, even during an evaluation. off: only report hangs. "
        "Default: end it only if no process is working."
    )
    coordinators = of_run["coordinators"]
    assert isinstance(coordinators, click.Option)
    coordinators.help = "Number of coordinators: 1, 3, 5, ... They run on different hosts.  [3; 1 on a single host]"
    patience = click.Option(["--hang-patience"], type=click.FloatRange(0, min_open=True), default=10.0, hidden=True)
    autosave = click.Option(
        ["--autosave"],
        metavar="DIR",
        type=click.Path(file_okay=False),
        help="Save a script with transformers' Trainer in DIR, before planned ends and at intervals, and resume it.",
    )
    every = click.Option(
        ["--autosave-every"],
        metavar="SECONDS",
        type=click.FloatRange(0),
        help="The interval of --autosave and should_save(). Default: at least 60, and 50 times what a save takes.",
    )
    restart = click.Option(
        ["--restart-args"],
        metavar="ARGS",
        help="Add ARGS to the script's arguments at restarts and resumes, as in '--resume {newest:out/*.pt}'. "
        "{newest:PATTERN} is the newest path that matches, {folder:PATTERN} its folder, and {if:PATTERN} nothing. "
        "While the job has written no such path, ARGS are left out.",
    )
    return [restart, autosave, every, timeout, patience, *(of_run[name] for name in OF_RUN), *token_options()]


def refuse_unsupported(given: dict[str, Any]) -> None:
    """Raise a usage error that names the first flag which orch cannot honor, if there is one."""
    for name, (default, instead) in REFUSED.items():
        if given[name.removeprefix("--").replace("-", "_")] not in (None, "", default):
            refuse(f"{name} is not supported by orch torchrun: {instead}")


def _value(name: str, metavar: str, text: str, *short: str, **more: Any) -> click.Option:
    return click.Option([name, *short], metavar=metavar, help=text, envvar=_variable(name), **more)


def _flag(name: str, text: str, *short: str) -> click.Option:
    return click.Option([name, *short], is_flag=True, help=text, envvar=_variable(name))


def _variable(name: str) -> str:
    return f"PET_{name.removeprefix('--').replace('-', '_').upper()}"
