"""The click command of `orch run`, which turns a command line into validated options.

click parses only the arguments before the script's name, and does not accept abbreviated options. Options from the
environment, a resumed job and the configuration file are then added. Finally, the selected plugins validate their own
options. An invalid value ends the command with exit code 2 and a one-sentence message that quotes the value.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace

import click

from orch_core import plugins
from orch_core.cli.help_groups import ALL
from orch_core.contracts.errors import PluginError
from orch_core.contracts.job import ClusterSpec
from orch_core.contracts.wrapper import Unwrapped
from orch_runtime import torchrun_hint
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import option_table, required_plugins, resumed_job, wrapped_commands
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.command_line import Split, split_run, value_of, with_dashes
from orch_runtime.frontend.options.flag_declaration import Requirement
from orch_runtime.frontend.options.flag_lists import parents
from orch_runtime.frontend.options.job_command import JobCommand
from orch_runtime.frontend.options.option_values import OptionValues
from orch_runtime.frontend.options.run_flags import declared
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.secret_values import hide_secrets
from orch_runtime.frontend.options.setting_origins import RESUMED

_SEVERAL = "for several hosts use --on ssh:HOST,HOST, --on slurm, --on kubernetes or --on ray"
_LEAVE_OUT = "leave it out"
OF_TORCHRUN = {
    "--nproc-per-node": "use --workers N",
    "--nnodes": _SEVERAL,
    "--node-rank": _SEVERAL,
    "--master-addr": _SEVERAL,
    "--master-port": _SEVERAL,
    "--rdzv-backend": _SEVERAL,
    "--rdzv-endpoint": _SEVERAL,
    "--rdzv-id": _SEVERAL,
    **dict.fromkeys(("--standalone", "--rdzv-conf", "--local-addr", "--role", "--monitor-interval"), _LEAVE_OUT),
    **dict.fromkeys(("--no-python", "--run-path", "--start-method"), _LEAVE_OUT),
    **dict.fromkeys(("--log-dir", "--redirects", "--tee", "--local-ranks-filter"), _LEAVE_OUT),
}
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"


class RunCommand(JobCommand):
    """The click command for `orch run [OPTIONS] SCRIPT [ARGS]...`, which leaves everything after SCRIPT unparsed."""

    merges_options = True

    def __init__(self, execute: Callable[[RunOptions], int]) -> None:
        super().__init__(
            "run",
            params=declared(),
            callback=lambda **_: None,
            help="Train SCRIPT on several workers. If one dies, the others continue and it is replaced. ARGS go to "
            "your script. Options can also be set in orch.toml.\n\n"
            "Example: orch run --workers 3 --dashboard train.py --lr 0.01",
            options_metavar="[OPTIONS]",
            context_settings={
                "help_option_names": ["-h", "--help"],
                "token_normalize_func": with_dashes,
                "max_content_width": 120,
            },
        )
        self._execute = execute

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        split = split_run(args, _takes_value(self.params))
        ctx.meta["split"] = split
        try:
            super().parse_args(ctx, list(split.own))
        except click.NoSuchOption as error:
            if instead := OF_TORCHRUN.get(error.option_name):
                words = [word.partition("=")[0] for word in split.own]
                typed = next((word for word in words if with_dashes(word) == error.option_name), error.option_name)
                checks.refuse(
                    f"{typed} is an option of torchrun: for a script written for torchrun, use "
                    f"`{torchrun_hint.for_arguments(hide_secrets(args))}`; with `orch run`, {instead}"
                )
            raise
        except click.BadParameter as error:
            if error.param is not None and error.param.envvar and value_of(error.param.opts[0], split.own) is None:
                checks.refuse(f"{error.param.envvar} in the environment is wrong: {error.message}")
            raise
        return []

    def checked(self, ctx: click.Context) -> RunOptions:
        """Return the validated options, including those of the configuration file and of a resumed job."""
        split: Split = ctx.meta["split"]
        values = OptionValues.of(ctx)
        if split.script is None and ctx.params.get("show_config") and not resumed_job.requests(values):
            return self._merged(values, split)
        with required_plugins.reporting_all_missing(option_table.parse(split.own), split.script or ""):
            unwrapped = wrapped_commands.unwrap(_script(split) or "", split.args, module=split.module)
        script = unwrapped.script
        needs_variables = unwrapped.module and bool(script)  # any source of options may set PYTHONPATH
        if not needs_variables:
            checks.script_to_run(script, module=unwrapped.module)
        if unwrapped.wrapper is not None and VISIBLE_GPUS in unwrapped.wrapper.environment:
            os.environ[VISIBLE_GPUS] = unwrapped.wrapper.environment[VISIBLE_GPUS]  # for the default number of workers
        options = self._merged(values, Split(split.own, script, unwrapped.module, unwrapped.args, unwrapped.wrapper))
        if needs_variables:
            checks.script_to_run(script, module=True, python_path=options.asked.variables.get("PYTHONPATH", ""))
        _check_command(unwrapped, options, is_local="on" in ctx.params and options.on is None)
        return replace(options, messages=(*unwrapped.messages, *_wrapped_batches(options), *options.messages))

    def _merged(self, values: OptionValues, split: Split) -> RunOptions:
        from orch_runtime.frontend.options.option_sources import merge  # slow to import, and not needed for --help

        return merge(values, split)

    def invoke(self, ctx: click.Context) -> int:
        options = self.checked(ctx)
        if not ctx.params["show_config"]:
            return self._execute(options)
        assert options.origins is not None
        for message in options.messages:
            print_notice(message)
        click.echo(options.origins.table(_derived(options)))
        return 0

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[OPTIONS]", "SCRIPT | -m MODULE", "[ARGS]..."]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        for flag in parents():
            if flag.requires is not Requirement.PLUGIN or not flag.field:
                continue
            kind = flag.name.removeprefix("--")
            name = value_of(flag.name, ctx.meta["split"].own) or (flag.default_value if ALL in ctx.meta else "")
            if not name:
                continue
            try:
                declared = plugins.installed().options(kind, name)
            except PluginError:
                continue  # --help must work even if the plugin cannot be loaded
            if declared:
                with formatter.section(f"Options of --{kind} {name}, as --{kind}-opt NAME=VALUE"):
                    formatter.write_dl([(option.name, f"{option.help}  [{option.default}]") for option in declared])


def _check_command(found: Unwrapped, options: RunOptions, *, is_local: bool) -> None:
    """Raise a usage error if the job's options conflict with its launch command, such as `accelerate launch`."""
    spec = options.asked
    on = options.on
    if on is not None and on.sends_folder and not spec.module and wrapped_commands.is_console_script(spec.script):
        checks.refuse(f"--send-folder would send the folder of {spec.script}: leave it out, or use -m MODULE")
    if found.wrapper is not None and found.wrapper.hosts > 1 and is_local:
        checks.refuse(f"the command is for {found.wrapper.hosts} machines: run it only once; {_SEVERAL}")
    if found.needs_torchrun:
        if on is not None and found.wrapper is not None:
            per_host = on.per_host or max(1, found.wrapper.processes // found.wrapper.hosts)
            cluster = ClusterSpec(on.backend, on.target, on.options, per_host, code="sent" if on.sends_folder else "")
            cluster = replace(cluster, agent_prefix=on.agent_prefix, agent_python=on.agent_python)
            spec = replace(spec, cluster=cluster)
        command = torchrun_hint.for_job(spec)
        checks.refuse(f"`orch run` does not support {found.needs_torchrun} in a launch command: use `{command}`")


def _wrapped_batches(options: RunOptions) -> list[str]:
    """Return a message that says how a launch command such as `accelerate launch` affects the job's batch size.

    The message is returned in a list. The list is empty if the job has no such command, or if the command's number of
    processes is not known yet.
    """
    if (spec := options.asked).wrapper is None:
        return []
    if spec.per_worker_batches > 1:
        why = "; without a count, the command starts one for each GPU" * (
            spec.wrapper.uses_all_devices and not spec.resume
        )
        return [f"the script trains as with {spec.per_worker_batches} processes, each with a whole batch{why}"]
    if spec.wrapper.uses_all_devices and (spec.resume or options.on):
        return []  # only the workers know the process count
    return ["the script trains as with one process, whose batch the workers share"]


def _derived(options: RunOptions) -> dict[str, tuple[object, str]]:
    """Return the computed defaults for `--show-config`, each as a (value, source) pair.

    These defaults depend on this machine, on other options or on the checkpoint being resumed.
    """
    spec = options.asked
    resumed = options.resumed
    origin = "default" if resumed is None else RESUMED
    names = ("workers", "min_workers", "max_workers", "keep_older", "telemetry")
    keeps_shards = resumed is not None and spec.recut_after_s is None
    return {
        **{f"--{with_dashes(name)}": (str(getattr(spec, name)) or "-", "default") for name in names},
        "--shards": (resumed.shards if resumed and keeps_shards else "-" if spec.resume else spec.shards, origin),
        "--seed": (spec.seed, origin),
        "--procs-per-worker": (spec.procs_per_worker, origin),
        "--per-worker-batches": (str(spec.per_worker_batches > 0).lower(), origin),
    }


def _script(split: Split) -> str | None:
    """Return the script's name from a command line.

    Raises a usage error for a mistake such as `--dashboard 8080`. That flag takes no value, so a port or a plugin's
    name after it would be taken for the script.
    """
    if split.own and split.own[-1] == "--dashboard" and split.script is not None and not split.module:
        if split.script.isdigit():
            checks.refuse(f"--dashboard takes no port: use --dashboard --dashboard-port {split.script} instead")
        if plugins.installed().has("dashboard", split.script) and not os.path.isfile(split.script):
            checks.refuse(f"--dashboard takes no name: use --dashboard --dashboard-plugin {split.script} instead")
    return split.script


def _takes_value(params: Sequence[click.Parameter]) -> frozenset[str]:
    options = [param for param in params if isinstance(param, click.Option) and not param.is_flag]
    return frozenset(name for option in options for name in option.opts)
