"""The declarations of all options of `orch run`. See :class:`Flag` for the meaning of their arguments.

If a declaration has `field=NAME`, the option's value is copied automatically to that field of the job's settings
(`JobSpec`). Any other option needs code in :mod:`orch_runtime.frontend.options.job_settings` that reads its value.
`--show-config` lists the options in the order in which they are declared here.
"""

from pathlib import Path

import click

from orch_core.contracts.guard import DEFAULT_GUARD
from orch_runtime.frontend.options import port_options, variable_checks
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.flag_declaration import (
    DEFAULTS,
    PAIRS,
    SWITCH,
    Flag,
    Group,
    Requirement,
    Resume,
    Secrecy,
)
from orch_runtime.frontend.options.shared import DASHBOARD_HOST, DASHBOARD_PORT
from orch_runtime.observers.settings import NOTIFY_VARIABLE, STALL_AFTER_S

COORDINATORS = 3


def declared() -> list[click.Parameter]:
    """Return a new click option for each option of `orch run`."""
    return [flag.make_option() for flag in FLAGS.values()]


def _named_flags(option: str, values: tuple[str, ...]) -> tuple[str, ...]:
    """Convert the values of ``--without``, such as "keep-best,seed" or "all", to full option names."""
    names = [name.removeprefix("--").replace("_", "-") for value in values for name in value.split(",")]
    for name in names:
        if name != "all" and f"--{name}" not in FLAGS:
            checks.refuse(f"{option} {name!r} names no option of `orch run`: give one such as keep-best, or all")
    return tuple(FLAGS if "all" in names else (f"--{name}" for name in names))


_DECLARATIONS = (
    Flag(
        "--workers", "N", Group.COMMON, Secrecy.PUBLIC, Resume.ADDABLE,
        "Number of workers. Default: as many as the GPUs can hold; without GPUs, as the cores can, up to 4.",
        type=int, check=checks.worker_count, requires=Requirement.DEVICES, for_coordinator=True,
    ),
    Flag(
        "--procs-per-worker", "K", Group.WORKERS, Secrecy.PUBLIC, Resume.KEPT,
        "Processes per worker, for a model that the script shards over run.mesh(). Each gets a GPU of its own.",
        field="procs_per_worker", check=checks.processes, affects_weights=True, listed_after="--max-workers",
    ),
    Flag(
        "--threads", "N", Group.WORKERS, Secrecy.PUBLIC, Resume.KEPT,
        "Threads with which torch computes in each process of a worker. The last bits of the weights may depend on "
        "it. --env OMP_NUM_THREADS=N does the same.",
        field="threads", check=checks.from_1, variable="ORCH_THREADS", affects_weights=True,
        listed_after="--procs-per-worker",
    ),
    Flag(
        "--min-workers", "N", Group.WORKERS, Secrecy.PUBLIC, Resume.ADDABLE,
        "Pause training while there are fewer workers than this.  [1]",
        type=int, check=checks.worker_count, requires=Requirement.DEVICES, for_coordinator=True,
    ),
    Flag(
        "--max-workers", "N", Group.WORKERS, Secrecy.PUBLIC, Resume.ADDABLE,
        "Upper limit for `orch scale`. Default: 1024, the most that orch supports.",
        type=int, check=checks.worker_count, for_coordinator=True,
    ),
    Flag(
        "--shards", "V", Group.COMMON, Secrecy.PUBLIC, Resume.KEPT,
        "Cut each batch into V parts (shards); jobs with the same seed and shards end with the same weights, bit for "
        "bit. The number stays after `orch scale`. 3,5@120: 3 shards, and 5 from step 120 on. Default: one per worker.",
        check=checks.reshardings, variable="ORCH_SHARDS", affects_weights=True, for_coordinator=True,
    ),
    Flag(
        "--recut-after", "SECONDS", Group.TRAINING, Secrecy.PUBLIC, Resume.KEPT,
        "Cut each batch into fewer shards once a worker has been missing this long, so that the others share it "
        "evenly, until that worker is back. The weights then depend on when that happens; the summary shows how to "
        "repeat them. Default: never.",
        field="recut_after_s", type=float, check=checks.seconds, affects_weights=True,
        listed_after="--per-worker-batches",
    ),
    Flag(
        "--per-worker-batches", SWITCH, Group.TRAINING, Secrecy.PUBLIC, Resume.KEPT,
        "For scripts with the Trainer, Accelerate or Lightning: give each worker a whole batch, as torchrun does. The "
        "global batch stays as it is at the job's first start. Default: all workers share one batch.",
        affects_weights=True, for_coordinator=True,
    ),
    Flag(
        "--mixed-hardware", SWITCH, Group.WORKERS, Secrecy.PUBLIC, Resume.KEPT,
        "Admit workers with other GPU models or CPU generations. Their states drift apart, so one is copied to the "
        "others at every check and checkpoint, and the result is not bit-exact.",
        field="mixed_hardware", affects_weights=True,
    ),
    Flag(
        "--seed", "S", Group.COMMON, Secrecy.PUBLIC, Resume.KEPT,
        "Seed of all random numbers; a seed in the script counts too.",
        field="seed", check=checks.seed, variable="ORCH_SEED", affects_weights=True,
    ),
    Flag(
        "--sync", "NAME", Group.COMMON, Secrecy.PUBLIC, Resume.KEPT,
        "How workers combine their gradients.",
        field="sync", requires=Requirement.PLUGIN, affects_weights=True,
    ),
    Flag(
        "--sync-opt", PAIRS, Group.GRADIENTS, Secrecy.PUBLIC, Resume.KEPT,
        "An option of that plugin. Can be given several times.",
        field="sync_options", check=checks.sync_options, parent="--sync", affects_weights=True,
    ),
    Flag(
        "--guard", "NAME|off", Group.TRAINING, Secrecy.PUBLIC, Resume.KEPT,
        "Plugin that judges each step. The default one stops the job once its weights are not finite, and reports "
        "spikes.",
        field="guard", default=DEFAULT_GUARD, check=checks.name_or_off, variable="ORCH_GUARD",
        requires=Requirement.PLUGIN, affects_weights=True,
    ),
    Flag(
        "--guard-opt", PAIRS, Group.TRAINING, Secrecy.PUBLIC, Resume.KEPT,
        "An option of that plugin, such as non-finite=skip. Can be given several times.",
        field="guard_options", check=checks.sync_options, variable="ORCH_GUARD_OPT", parent="--guard",
        affects_weights=True,
    ),
    Flag(
        "--skip-steps", "STEPS", Group.TRAINING, Secrecy.PUBLIC, Resume.KEPT,
        "Let these steps change nothing, such as 7,248-300. Can be given several times.",
        field="skip_steps", check=checks.skip_steps, variable="ORCH_SKIP_STEPS", repeatable=True, affects_weights=True,
    ),
    Flag(
        "--coordinators", "N", Group.FAILURES, Secrecy.PUBLIC, Resume.ADDABLE,
        "Number of coordinators: 1, 3, 5, ... Dead workers can be replaced while more than half of the coordinators "
        f"are alive. With --on they run on different hosts, and 1 stays here.  [{COORDINATORS}]",
        default=COORDINATORS, check=checks.coordinators, listed_after="--grace",
    ),
    Flag(
        "--consensus", "NAME", Group.FAILURES, Secrecy.PUBLIC, Resume.KEPT,
        "Plugin that keeps the coordinators in agreement.",
        field="consensus", requires=Requirement.PLUGIN, listed_after="--coordinators",
    ),
    Flag(
        "--consensus-opt", PAIRS, Group.FAILURES, Secrecy.SENSITIVE, Resume.KEPT,
        "An option of that plugin. Can be given several times.",
        field="consensus_options", check=checks.sync_options, parent="--consensus", listed_after="--consensus",
    ),
    Flag(
        "--telemetry", "NAME", Group.MONITORING, Secrecy.PUBLIC, Resume.ADDABLE,
        "Telemetry plugin. otlp sends to OTEL_EXPORTER_OTLP_ENDPOINT.  [none]",
        field="telemetry", requires=Requirement.PLUGIN, listed_after="--summary",
    ),
    Flag(
        "--telemetry-opt", PAIRS, Group.MONITORING, Secrecy.SENSITIVE, Resume.ADDABLE,
        "An option of that plugin. Can be given several times.",
        field="telemetry_options", check=checks.sync_options, parent="--telemetry", listed_after="--telemetry",
    ),
    Flag(
        "--max-restarts", "N", Group.FAILURES, Secrecy.PUBLIC, Resume.ADDABLE,
        "Fail the job if one worker needs more than N restarts within 10 minutes.",
        field="max_restarts", check=checks.from_0,
    ),
    Flag(
        "--requeue", SWITCH, Group.FAILURES, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "In your own Slurm job: at SIGUSR1 or SIGUSR2, stop with a checkpoint and requeue that job. By default these "
        "signals only cause a checkpoint.",
        field="requeue",
    ),
    Flag(
        "--max-resubmits", "N", Group.FAILURES, Secrecy.PUBLIC, Resume.ADDABLE,
        "Requeue your own Slurm job at most N times. With --on, request at most N replacements for each host, and "
        "stop when too few hosts are left. Default: no limit.",
        field="max_resubmits", type=int, check=checks.from_0,
    ),
    Flag(
        "--check-every", "N", Group.FAILURES, Secrecy.PUBLIC, Resume.KEPT,
        "Check every N steps that all workers have the same state.",
        field="check_every", check=checks.from_1, listed_after="--main-timeout",
    ),
    Flag(
        "--main-timeout", "SECONDS", Group.FAILURES, Secrecy.PUBLIC, Resume.KEPT,
        "How long a job waits for a new main worker, if the script saves or logs only there. After that it fails with "
        "a checkpoint. 0: keep training meanwhile, and skip that code.",
        field="main_timeout_s", check=checks.seconds_or_0, listed_after="--step-timeout",
    ),
    Flag(
        "--step-timeout", "SECONDS|off", Group.FAILURES, Secrecy.PUBLIC, Resume.ADDABLE,
        "Replace a worker that hangs once the others have waited for it this long. Choose more than the longest "
        "forward and backward pass takes; a worker's first one is slower than the others. off: only report hangs. "
        "Default: replace a worker whose GPU hangs, and only report a hang in your script.",
        field="step_timeout_s", check=checks.seconds_or_off,
    ),
    Flag(
        "--health-check", "COMMAND", Group.FAILURES, Secrecy.SENSITIVE, Resume.ADDABLE,
        "Shell command that must succeed on a host before it gets workers. Default: each host's ORCH_HEALTH_CHECK.",
        field="health_check", requires=Requirement.PROGRAM,
    ),
    Flag(
        "--device-patience", "SECONDS", Group.FAILURES, Secrecy.PUBLIC, Resume.KEPT,
        "For tests.",
        field="device_patience_s", check=checks.seconds, hidden=True,
    ),
    Flag(
        "--deal", "fluid|equal", Group.WORKERS, Secrecy.PUBLIC, Resume.ADDABLE,
        "fluid: slow workers get fewer shards. equal: every worker gets the same number. The weights do not depend on "
        "it.",
        field="deal", type=click.Choice(["fluid", "equal"]),
    ),
    Flag(
        "--transport", "auto|links|collective", Group.GRADIENTS, Secrecy.PUBLIC, Resume.ADDABLE,
        "How gradients travel. links: through the host's memory and TCP. collective: by NCCL, or gloo on CPUs. auto: "
        "collective on GPUs. The weights do not depend on it.",
        field="transport", type=click.Choice(["auto", "links", "collective"]),
    ),
    Flag(
        "--overlap", "auto|on|off", Group.GRADIENTS, Secrecy.PUBLIC, Resume.ADDABLE,
        "Exchange gradients during the backward pass. auto: on GPUs and over slow networks. The weights do not depend "
        "on it.",
        field="overlap", type=click.Choice(["auto", "on", "off"]),
    ),
    Flag(
        "--interface", "NAME[,NAME]", Group.HOSTS, Secrecy.PUBLIC, Resume.KEPT,
        "Network interface between the workers of several hosts, such as ib0. Each host takes the first of these that "
        "it has.  [that of the route to the coordinators]",
        field="interface", check=checks.interface_names, parent="--on", works_alone=True,
        requires=Requirement.INTERFACE, listed_after="--host",
    ),
    Flag(
        "--ports", "A-B", Group.HOSTS, Secrecy.PRIVATE, Resume.ADDABLE,
        "Ports that the hosts' firewalls leave open, such as 7000-7019. A host needs 4, and 2 for each worker process. "
        " [any free ports]",
        field="ports", check=port_options.checked_range, parent="--on", works_alone=True, listed_after="--host",
    ),
    Flag(
        "--checkpoint", "URL|off", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.KEPT,
        "Where to write checkpoints: a folder, or a URL such as s3://bucket/folder.  [in the job's folder]",
        selects_job=True, for_coordinator=True,
    ),
    Flag(
        "--checkpoint-every", "N|Ts", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.ADDABLE,
        f"Write a checkpoint every N steps, or after a time such as 90s or 5min.  [{DEFAULTS.checkpoint_every_s:.0f}s]",
        default=f"{DEFAULTS.checkpoint_every_s:.0f}s", check=checks.interval, for_coordinator=True,
    ),
    Flag(
        "--keep-last", "N", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.KEPT,
        "Keep the newest N checkpoints.",
        field="keep_last", check=checks.from_1,
    ),
    Flag(
        "--keep-older", "N", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.KEPT,
        f"Keep N older checkpoints, too, spread over the whole run.  [{DEFAULTS.keep_older}; 0 with --keep-last]",
        type=int, check=checks.from_0, for_coordinator=True,
    ),
    Flag(
        "--keep-best", "METRIC", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.ADDABLE,
        "Keep the checkpoint with the best value of this name that your script logs: the lowest loss or error, the "
        "highest accuracy. For other names give max:NAME or min:NAME.",
        field="keep_best", check=checks.metric,
    ),
    Flag(
        "--grace", "SECONDS", Group.FAILURES, Secrecy.PUBLIC, Resume.ADDABLE,
        "Time from SIGTERM or Ctrl-C until the job is killed, to finish the step and save the state.",
        field="grace_s", check=checks.seconds,
    ),
    Flag(
        "--no-integrations", SWITCH, Group.CONFIGURATION, Secrecy.PUBLIC, Resume.KEPT,
        "Leave frameworks alone that the script imports. By default transformers' Trainer trains on orch.",
        field="integrations", affects_weights=True, listed_after="-m",
    ),
    Flag(
        "--no-diagnostics", SWITCH, Group.CONFIGURATION, Secrecy.PUBLIC, Resume.ADDABLE,
        "Do not examine the script's loops and passes for mistakes, in case a library clashes with that. The weights "
        "stay the same, but the summary does not call them bit-exact.",
        field="diagnostics",
    ),
    Flag(
        "--pin", "all|code|none", Group.CONFIGURATION, Secrecy.PUBLIC, Resume.ADDABLE,
        "Which files new workers read as they were at the job's start. all: Python and configuration files. code: "
        "only Python files. none: every worker reads the disk, and `orch update` is not available.",
        field="pin", type=click.Choice(["all", "code", "none"]),
    ),
    Flag(
        "--env", "NAME[=VALUE]", Group.CONFIGURATION, Secrecy.SENSITIVE, Resume.KEPT,
        "Set an environment variable for the workers on all hosts. Without a value, pass on that of this shell; "
        "'NCCL_*' passes on several. Can be given several times.",
        check=variable_checks.variables, keyed=True,
    ),
    Flag(
        "--secret", "NAME", Group.CONFIGURATION, Secrecy.PRIVATE, Resume.ADDABLE,
        "Pass a variable of this shell on to the workers, and keep its value out of command lines, logs and "
        "checkpoints. 'AWS_*' passes on several. Can be given several times.",
        check=variable_checks.secret_names, keyed=True,
    ),
    Flag(
        "--resume", SWITCH, Group.COMMON, Secrecy.PUBLIC, Resume.REQUEST,
        "Continue from the newest checkpoint. It is that of --job, or of this script's newest job, whose options "
        "apply unless you give others. With --checkpoint the job may have run on another machine: only its "
        "checkpoints are needed.",
        command_line_only=True,
    ),
    Flag(
        "--resume-from", "CHECKPOINT", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.REQUEST,
        "Continue from this checkpoint: its name, as `orch checkpoint ls` shows it, its step, or `best`. The name of "
        "a run stands for its newest one.",
        command_line_only=True,
    ),
    Flag(
        "--auto-resume", SWITCH, Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.REQUEST,
        "As --resume, but begin the job if there is nothing to continue from yet: for platforms that repeat the same "
        "command after each failure.",
        selects_job=True,
    ),
    Flag(
        "--without", "OPTION|all", Group.CHECKPOINTS, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Do not take over this option of the resumed job, such as keep-best. Can be given several times.",
        check=_named_flags, repeatable=True, command_line_only=True,
    ),
    Flag(
        "--no-dashboard", SWITCH, Group.MONITORING, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "The same as --without dashboard.",
        command_line_only=True, listed_after="--dashboard-url",
    ),
    Flag(
        "--job", "NAME", Group.COMMON, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Name of the job and of its folder. Default: the script's name and the time.",
        check=checks.job_name, selects_job=True, for_coordinator=True,
    ),
    Flag(
        "--summary", "FILE", Group.MONITORING, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Write a summary of the job to FILE, as JSON.",
        type=click.Path(path_type=Path), check=checks.summary_file, variable="ORCH_SUMMARY",
    ),
    Flag(
        "--dashboard", SWITCH, Group.COMMON, Secrecy.PUBLIC, Resume.ADDABLE,
        "Serve a live web page for the job. Needs a plugin such as orch-dashboard-panel.",
        enables_dependents=True, requires=Requirement.PLUGIN,
    ),
    Flag(
        "--dashboard-plugin", "NAME", Group.MONITORING, Secrecy.PUBLIC, Resume.ADDABLE,
        f"Plugin that serves the web page.  [{DEFAULTS.dashboard_plugin}]",
        parent="--dashboard",
    ),
    Flag(
        "--dashboard-port", "PORT", Group.MONITORING, Secrecy.PUBLIC, Resume.ADDABLE,
        f"Port of the web page. If it is in use, the next free one. 0: any free port.  [{DASHBOARD_PORT}]",
        type=click.IntRange(0, 65_535), parent="--dashboard",
    ),
    Flag(
        "--dashboard-host", "ADDRESS", Group.MONITORING, Secrecy.PRIVATE, Resume.ADDABLE,
        "Address on which the web page can be reached, such as 0.0.0.0 for all of this host.  "
        f"[{DASHBOARD_HOST}]",
        parent="--dashboard", requires=Requirement.ADDRESS,
    ),
    Flag(
        "--dashboard-url", "URL", Group.MONITORING, Secrecy.PRIVATE, Resume.ADDABLE,
        "Where a reverse proxy shows the web page: https://cluster.example/jobs/demo/",
        check=checks.page_url, parent="--dashboard",
    ),
    Flag(
        "--notify", "URL", Group.COMMON, Secrecy.SECRET, Resume.ADDABLE,
        "Send a message to this Apprise URL when the job ends or stalls. Can be given several times.",
        variable=NOTIFY_VARIABLE, repeatable=True,
    ),
    Flag(
        "--stall-after", "SECONDS", Group.MONITORING, Secrecy.PUBLIC, Resume.ADDABLE,
        f"Report a stall to --notify and observers after this long without a step.  [{STALL_AFTER_S:g}]",
        type=float, default=STALL_AFTER_S, check=checks.seconds,
    ),
    Flag(
        "--observer", "NAME", Group.MONITORING, Secrecy.PRIVATE, Resume.ADDABLE,
        "Plugin that receives the job's events. Can be given several times.",
        repeatable=True,
    ),
    Flag(
        "--observer-opt", PAIRS, Group.MONITORING, Secrecy.SECRET, Resume.ADDABLE,
        "An option of that plugin; NAME.K=V if there are several. Can be given several times.",
        parent="--observer",
    ),
    Flag(
        "--on", "ENGINE", Group.COMMON, Secrecy.PRIVATE, Resume.KEPT,
        "Use other hosts: ssh:HOST,HOST, ssh:@HOSTFILE, slurm, slurm:allocation, kubernetes or ray. This command "
        "starts the workers there, and replaces lost ones. Needs --workers, except for slurm:allocation, which uses "
        "the nodes of your own Slurm job.",
        enables_dependents=True, selects_job=True,
    ),
    Flag(
        "--on-opt", PAIRS, Group.HOSTS, Secrecy.SENSITIVE, Resume.KEPT,
        "An option of that launcher, such as partition=gpu. Can be given several times.",
        parameter="on_options", check=checks.sync_options, parent="--on",
    ),
    Flag(
        "--per-host", "N", Group.HOSTS, Secrecy.PUBLIC, Resume.KEPT,
        "With --on: workers on each host. Default: ssh shares them out; the others: as many as the GPUs that a host "
        "has by --on-opt can hold, or one.",
        type=int, check=checks.from_1, parent="--on",
    ),
    Flag(
        "--spare-hosts", "N", Group.HOSTS, Secrecy.PUBLIC, Resume.ADDABLE,
        "With --on: keep N more hosts ready, so that a lost one is replaced without waiting in a queue.  [0]",
        type=int, check=checks.from_0, parent="--on",
    ),
    Flag(
        "--send-folder", SWITCH, Group.HOSTS, Secrecy.PUBLIC, Resume.KEPT,
        "With --on: send the script's folder to the hosts, without what .gitignore lists; at most 100 MB.",
        parent="--on",
    ),
    Flag(
        "--agent-prefix", "COMMAND", Group.HOSTS, Secrecy.SENSITIVE, Resume.KEPT,
        "With --on: run orch and the script under this command on each host, such as 'apptainer exec --nv IMAGE'.",
        check=variable_checks.command_words, parent="--on",
    ),
    Flag(
        "--agent-python", "PATH", Group.HOSTS, Secrecy.PRIVATE, Resume.KEPT,
        "With --on: Python interpreter on the hosts, or in their container. Default: the path of this command's; on "
        "Kubernetes, python3.",
        parent="--on",
    ),
    Flag(
        "--detach", SWITCH, Group.COMMON, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Return once training has begun. The job continues, and orch attach shows it again.",
    ),
    Flag(
        "--host", "ADDRESS", Group.HOSTS, Secrecy.PRIVATE, Resume.KEPT,
        "With --on: address at which the other hosts reach this one. Default: the one that it has on the way there, "
        "or its name.",
        parent="--on", host_specific=True, requires=Requirement.ADDRESS,
    ),
    Flag(
        "--insecure", SWITCH, Group.HOSTS, Secrecy.PRIVATE, Resume.KEPT,
        "With --on: do not encrypt gradients and weights.",
        parent="--on", host_specific=True,
    ),
    Flag(
        "--dry-run", SWITCH, Group.HOSTS, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "With --on: only print what would be started.",
        parent="--on", command_line_only=True,
    ),
    Flag(
        "--config", "FILE|off", Group.CONFIGURATION, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "TOML file whose table [run] sets options. Default: orch.toml or pyproject.toml in the working directory.",
        type=click.Path(readable=False), command_line_only=True,
    ),
    Flag(
        "--profile", "NAME", Group.CONFIGURATION, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Also apply the table [profile.NAME] of that file.",
        command_line_only=True,
    ),
    Flag(
        "--show-config", SWITCH, Group.CONFIGURATION, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Print each setting with its origin, and start nothing.",
        command_line_only=True,
    ),
    Flag(
        "-m", "MODULE", Group.CONFIGURATION, Secrecy.PUBLIC, Resume.NOT_KEPT,
        "Run a module, as in python -m.",
        parameter="module", command_line_only=True, for_coordinator=True,
    ),
)  # fmt: skip

FLAGS = {flag.name: flag for flag in _DECLARATIONS}
