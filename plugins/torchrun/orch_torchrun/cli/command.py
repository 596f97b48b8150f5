"""The `orch torchrun` subcommand, which turns torchrun's command line into an orch job.

On one host, and with `--on`, the job starts as one of `orch run` does. With one command on each host it starts in
:mod:`orch_torchrun.cli.rendezvous`. The exit codes are those of `orch run`.
"""

import os
import shutil
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from orch_core import plugins
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_core.contracts.wrapper import Unwrapped
from orch_runtime.api.cli import (
    JOB_NAME,
    JobCommand,
    RunOptions,
    check_requeue,
    execute_run,
    exported,
    is_default,
    read_launcher_options,
    read_observers,
    refuse,
    script_to_run,
    unwrap,
    with_variables,
)
from orch_torchrun import restart_args
from orch_torchrun.cli import flag_values, flags
from orch_torchrun.settings import MODE, SIGNALS, Settings

# torchrun's defaults.
GRACE_S = 30.0
JOIN_TIMEOUT_S = 600.0
LAST_CALL_S = 30.0
KEEP_ALIVE_INTERVAL_S = 5.0
KEEP_ALIVE_ATTEMPTS = 3

STATIC_PORT = 29_500
C10D_PORT = 29_400


class TorchrunCommand(JobCommand):
    """The click command for `orch torchrun [OPTIONS] SCRIPT [ARGS]...`, which parses flags as argparse does."""

    groups = flags.GROUPS

    def __init__(self) -> None:
        self._of_torchrun = flags.of_torchrun()
        script = click.Argument(["script"], metavar="SCRIPT [ARGS]...", nargs=-1, type=click.Path(readable=False))
        super().__init__(
            MODE,
            params=[*self._of_torchrun, *flags.of_orch(), script],
            help="Run SCRIPT as torchrun does, with the same flags. A failure or a hang ends the job, unless "
            "--autosave, --restart-args or --max-restarts lets all processes restart and resume. Everything after "
            "SCRIPT is passed to your script.\n\nExample: orch torchrun --nproc-per-node 8 train.py --lr 0.01",
            context_settings={
                "help_option_names": ["-h", "--help"],
                "allow_interspersed_args": False,
                "token_normalize_func": self._full_name,
                "max_content_width": 120,
            },
        )

    def _full_name(self, typed: str) -> str:
        """Return a flag's name with dashes. Like torchrun, accept a unique beginning of one of its flags."""
        name = typed.replace("_", "-")
        if len(name) < 2 or any(f"--{name}" in param.opts for param in self.params):
            return name
        longer = [one.opts[0][2:] for one in self._of_torchrun if one.opts[0].startswith(f"--{name}")]
        return longer[0] if len(longer) == 1 else name

    def invoke(self, ctx: click.Context) -> int:
        given: dict[str, Any] = ctx.params
        flags.refuse_unsupported(given)
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # gRPC reads this when it is first imported
        conf = flag_values.rendezvous_options(given["rdzv_conf"])
        with exported(given["env"]):
            settings = _settings(given, conf)
            if not given["on"] and settings.max_hosts > 1:
                return self._meet_hosts(ctx, settings, conf)
            options = _options(ctx, _without_rendezvous(given, settings))
        return execute_run(options)

    def _meet_hosts(self, ctx: click.Context, settings: Settings, conf: dict[str, float]) -> int:
        """Run this host's part of a job that has one command on each host."""
        given: dict[str, Any] = ctx.params
        for name in ("detach", "requeue"):
            if given[name]:
                refuse(f"--{name} does not work with one command on each host: use --on, or leave it out")
        from orch_torchrun.cli import rendezvous

        is_static = _is_static(given)
        node_rank = (given["node_rank"] or 0) if is_static else None
        if node_rank is not None and node_rank >= settings.max_hosts:
            refuse(f"--node-rank {node_rank} is too high for --nnodes {given['nnodes']}: they count from 0")
        settings = replace(settings, node_rank=node_rank, join_timeout_s=conf.get("join_timeout", JOIN_TIMEOUT_S))
        founds = node_rank == 0 if is_static else bool(conf["is_host"]) if "is_host" in conf else None
        secret = rendezvous.read_token(given["token_file"])
        endpoint = _endpoint(given)
        insecure = given["insecure"]
        given["insecure"] = False  # it is not the flag of --on here
        options = _options(ctx, settings)
        return rendezvous.execute(options, endpoint, secret, given["local_addr"], founds=founds, insecure=insecure)


def _settings(given: dict[str, Any], conf: dict[str, float]) -> Settings:
    low, high = flag_values.hosts(given["nnodes"] or "1")
    if given["standalone"] and (low > 1 or given["on"]):
        refuse("--standalone runs on this host only: leave it out for several hosts")
    if given["no_python"] and given["module"]:
        refuse("--no-python and --module exclude each other: give one of them")
    if given["restart_args"] and given["autosave"]:
        refuse("--restart-args and --autosave are two ways to resume the script: give one of them")
    count = flag_values.processes(given["nproc_per_node"] or "1", is_remote=bool(given["on"]))
    return Settings(
        processes=count,
        min_hosts=low,
        max_hosts=1 if given["standalone"] else high,
        restart_limit=given["max_restarts"],
        run_id=given["rdzv_id"] or "none",
        role=given["role"] or "default",
        no_python=given["no_python"] and not given["run_path"],
        virtual_local_rank=given["virtual_local_rank"],
        log_dir=flag_values.log_dir(given["log_dir"]),
        redirects=flag_values.streams("--redirects", given["redirects"], count),
        tee=flag_values.streams("--tee", given["tee"], count),
        shown_ranks=flag_values.shown_ranks(given["local_ranks_filter"]),
        signals=flag_values.signals(given["signals_to_handle"] or SIGNALS),
        join_timeout_s=conf.get("join_timeout")
        if given["on"]
        else None,  # a queue may take days, so there is no default
        last_call_s=conf.get("last_call_timeout", LAST_CALL_S),
        patience_s=given["hang_patience"],
        keep_alive_s=conf.get("keep_alive_interval", KEEP_ALIVE_INTERVAL_S)
        * conf.get("keep_alive_max_attempt", KEEP_ALIVE_ATTEMPTS),
        autosave=_autosave_folder(given),
        autosave_every_s=given["autosave_every"],
        restart_args=() if given["restart_args"] is None else restart_args.parse(given["restart_args"]),
    )


def _autosave_folder(given: dict[str, Any]) -> str:
    if (folder := given["autosave"]) is None:
        return ""
    if not folder or "://" in folder:
        refuse("--autosave needs a folder that all hosts share, such as --autosave saves")
    if (given["no_python"] and not given["run_path"]) or os.environ.get("PYTHON_EXEC"):
        refuse("--autosave must run inside the script's process: leave out --no-python, and unset PYTHON_EXEC")
    plugins.installed().find("integration", "transformers")
    return str(os.path.abspath(folder))


def _is_static(given: dict[str, Any]) -> bool:
    if given["rdzv_backend"] not in (None, "static", "c10d"):
        refuse(f"--rdzv-backend {given['rdzv_backend']} is not supported by orch torchrun: use c10d")
    return bool(given["rdzv_backend"] != "c10d")


def _endpoint(given: dict[str, Any]) -> str:
    """Return the address at which the commands of a job on several hosts meet."""
    if given["rdzv_endpoint"]:
        return flag_values.endpoint(
            "--rdzv-endpoint", given["rdzv_endpoint"], STATIC_PORT if _is_static(given) else C10D_PORT
        )
    if not _is_static(given):
        return flag_values.endpoint("--rdzv-endpoint", "localhost", C10D_PORT)
    return flag_values.endpoint(
        "--master-addr", given["master_addr"] or "127.0.0.1", given["master_port"] or STATIC_PORT
    )


def _without_rendezvous(given: dict[str, Any], settings: Settings) -> Settings:
    """Complete the settings of a job whose hosts need not find each other: there is one, or `--on` starts them."""
    is_static = given["standalone"] or _is_static(given)
    if given["on"]:
        for name in ("rdzv_endpoint", "master_addr", "master_port", "node_rank", "local_addr", "token_file"):
            if given[name] is not None:
                refuse(f"--{name.replace('_', '-')} is for one command on each host: leave it out with --on")
        return settings if given["rdzv_id"] else replace(settings, run_id=str(uuid.uuid4()))
    if given["node_rank"] and is_static and not given["standalone"]:
        refuse(f"--node-rank {given['node_rank']} needs several hosts: add --nnodes N")
    if given["standalone"] or (is_static and not given["rdzv_endpoint"] and given["master_port"] is None):
        return replace(settings, run_id=str(uuid.uuid4()), store_host=given["local_addr"] or "")
    if is_static and not given["rdzv_endpoint"]:
        return replace(settings, store_host=(given["master_addr"] or "").strip("[]"), store_port=given["master_port"])
    return replace(settings, store_host=given["local_addr"] or "")


def _options(ctx: click.Context, settings: Settings) -> RunOptions:
    """Describe the job in the terms of `orch run`, in which each process is a worker."""
    given = ctx.params
    installed = plugins.installed()
    workers = settings.max_hosts * settings.processes
    grace_s = given["grace_s"]
    for_launcher = {**given, "workers": workers, "per_host": given["on"] and settings.processes}
    on = read_launcher_options(for_launcher, lambda name: is_default(ctx, name))
    check_requeue(given, on, resumes=True)  # the script or autosave resumes by itself
    if given["requeue"] and given["max_resubmits"] is None:
        refuse("--requeue needs --max-resubmits N here, because orch cannot know whether the script saves its progress")
    if given["requeue"] and "SIGUSR" in settings.signals:
        refuse("--requeue handles SIGUSR1 and SIGUSR2 itself: leave them out of --signals-to-handle")
    found = _script(given["script"], module=given["module"], no_python=settings.no_python)
    if found.wrapper is not None and not found.wrapper.uses_all_devices and found.wrapper.processes not in (0, workers):
        hosts = found.wrapper.hosts
        count = found.wrapper.processes
        refuse(
            f"the command's process count is {count}, not {workers}: change it, or give orch torchrun "
            f"--nnodes {hosts} --nproc-per-node {count // hosts}"
        )
    spec = JobSpec(
        JobName(""),
        workers=workers,
        min_workers=settings.min_hosts * settings.processes,
        max_workers=workers,
        step_timeout_s=given["step_timeout_s"],
        consensus=given["consensus"],
        consensus_options=given["consensus_options"],
        telemetry=given["telemetry"] or "",
        telemetry_options=given["telemetry_options"],
        grace_s=GRACE_S if grace_s is None else grace_s,
        integrations=False,
        pin=given["pin"],
        health_check=given["health_check"] or "",
        ports=given["ports"] or "",
        script=found.script,
        module=found.module,
        args=found.args,
        wrapper=found.wrapper,
        requeue=given["requeue"],
        max_resubmits=given["max_resubmits"],
        mode=MODE,
        mode_settings=settings.encode(),
    )
    is_alone = settings.max_hosts == 1 and not given["on"]  # more coordinators would only take processor time
    is_name = settings.max_hosts > 1 and JOB_NAME.fullmatch(given["rdzv_id"] or "")
    options = RunOptions(
        with_variables(spec, given),
        coordinators=1 if is_alone and is_default(ctx, "coordinators") else given["coordinators"],
        job=given["job"] or (given["rdzv_id"] if is_name else None),
        summary=given["summary"],
        on=on,
        observers=read_observers(given),
        detach=given["detach"],
        messages=found.messages,
        pins_code=not (settings.no_python or os.environ.get("PYTHON_EXEC")),
    ).with_dashboard(given)
    installed.convert("consensus", spec.consensus, spec.consensus_options)
    options.check_telemetry()
    if settings.restart_args:
        from orch_torchrun.cli.earlier_runs import with_earlier_runs

        return with_earlier_runs(options)
    return options


def _script(words: Sequence[str], *, module: bool, no_python: bool) -> Unwrapped:
    if not words:
        refuse("name the script to run: orch torchrun [OPTIONS] SCRIPT [ARGS]")
    if no_python and shutil.which(words[0]) is None:
        refuse(f"--no-python: there is no executable program {words[0]!r}")
    if no_python or (module and "PYTHON_EXEC" in os.environ):
        return Unwrapped(words[0], module, tuple(words[1:]))
    found = unwrap(words[0], words[1:], module=module)
    script_to_run(found.script, module=found.module)
    return found


command = TorchrunCommand()
