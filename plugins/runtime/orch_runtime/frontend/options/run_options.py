"""The two-phase parser for the command line of `orch run`.

Phase one finds where orch's own options end: at SCRIPT, at `-m MODULE` or at `--`. Nothing after that is parsed, so a
script may have flags with any name. Phase two passes orch's part to click, which accepts exact names only, and then has
the chosen plugins validate their options. Each error is one sentence that quotes the value, with exit code 2.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from orch_core import plugins
from orch_core.cli.help_groups import ALL
from orch_core.contracts.errors import ConfigurationError, PluginError
from orch_core.contracts.guard import DEFAULT_GUARD
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import NEWEST, ClusterSpec, JobSpec
from orch_core.contracts.wrapper import Unwrapped, Wrapper
from orch_core.extras import install_command
from orch_runtime import torchrun_hint
from orch_runtime.agent.folder import CHECKPOINTS, home, newest_first, read_description
from orch_runtime.frontend.options import config_file, option_words, wrapped_commands
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.job_command import JobCommand
from orch_runtime.frontend.options.launcher_options import On
from orch_runtime.frontend.options.launcher_options import read as read_on
from orch_runtime.frontend.options.observer_options import hide_secrets, read_observers
from orch_runtime.frontend.options.run_checks import is_default
from orch_runtime.frontend.options.run_flags import COORDINATORS, DEFAULTS, declared
from orch_runtime.frontend.options.setting_origins import ENVIRONMENT, RESUMED, SettingOrigins
from orch_runtime.frontend.options.shared import (
    DASHBOARD_HOST,
    DASHBOARD_PORT,
    DashboardOptions,
    location_of,
)

if TYPE_CHECKING:
    from orch_runtime.frontend.options.kept_options import KeptOptions
    from orch_runtime.frontend.resume.find_checkpoints import Resumed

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
# These options have the names of `JobSpec` fields, but different types.
STORED = frozenset(DEFAULTS.__dataclass_fields__) - {"resume", "auto_resume", "per_worker_batches", "dashboard_plugin"}
WAYS_TO_RESUME = ("--resume", "--resume-from", "--auto-resume")
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True, slots=True)
class RunOptions(DashboardOptions):
    """A validated `orch run` command line, with defaults filled in."""

    asked: JobSpec  # the job's spec, except for its name
    typed: tuple[str, ...] = ()  # the arguments before the script, as typed
    coordinators: int = COORDINATORS
    job: str | None = None  # None generates a name
    summary: Path | None = None  # absolute
    resumed: "Resumed | None" = None  # the job to resume, if any
    auto_resume: bool = False  # start a new job if there is nothing to resume
    on: On | None = None  # where the workers run; None means on this host
    pins_code: bool = True  # false if workers start another program than orch's Python, which cannot load stored code
    implied: tuple[str, ...] = ()  # further options, from the configuration file, the resumed job and the environment
    messages: tuple[str, ...] = ()  # about those options
    detach: bool = False  # the command returns once training has begun
    observers: str = field(default="", repr=False)  # see `JobFile.observers`
    has_config: bool = False  # a configuration file was read
    origins: SettingOrigins | None = field(default=None, compare=False, repr=False)

    def spec(self, name: str) -> JobSpec:
        """Return the `JobSpec` that these options give a job with this name."""
        return replace(self.asked, name=JobName(name))

    def with_dashboard(self, given: Mapping[str, Any]) -> "RunOptions":
        """Return these options with `--dashboard` and its other flags, which require it, from click's parameters."""
        plugin, port, host, url = (given.get(f"dashboard_{what}") for what in ("plugin", "port", "host", "url"))
        if given.get("dashboard"):
            plugin = DEFAULTS.dashboard_plugin if plugin is None else plugin
            telemetry = plugins.installed().choose_telemetry(plugin)
            return replace(
                self,
                asked=replace(self.asked, telemetry=self.asked.telemetry or telemetry, dashboard_plugin=plugin),
                dashboard_port=DASHBOARD_PORT if port is None else int(port),
                dashboard_host=host or DASHBOARD_HOST,
                dashboard_url=url or "",
            )
        for what, value in (("plugin", plugin), ("port", port), ("host", host), ("url", url)):
            if value is not None:
                checks.refuse(
                    f"--dashboard-{what} has no effect without --dashboard: add --dashboard, or leave out the {what}"
                )
        return self


@dataclass(frozen=True, slots=True)
class Split:
    """An `orch run` command line split into orch's own options, the script or module, and the script's arguments."""

    own: tuple[str, ...]
    script: str | None
    module: bool
    args: tuple[str, ...]
    wrapper: Wrapper | None = None


class RunCommand(JobCommand):
    """The click command for `orch run [OPTIONS] SCRIPT [ARGS]...`, which leaves everything after SCRIPT unparsed."""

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
                "token_normalize_func": _with_dashes,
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
                typed = next((word for word in words if _with_dashes(word) == error.option_name), error.option_name)
                checks.refuse(
                    f"{typed} is an option of torchrun: for a script written for torchrun, use "
                    f"`{torchrun_hint.for_arguments(hide_secrets(args))}`; with `orch run`, {instead}"
                )
            raise
        except click.BadParameter as error:
            if error.param is not None and error.param.envvar and _value_of(error.param.opts[0], split.own) is None:
                checks.refuse(f"{error.param.envvar} in the environment is wrong: {error.message}")
            raise
        return []

    def checked(self, ctx: click.Context) -> RunOptions:
        """Return the validated options, including those of the configuration file and of a resumed job."""
        split: Split = ctx.meta["split"]
        if split.script is None and ctx.params.get("show_config") and not _ways_to_resume(ctx.params):
            return self._merged(ctx, split, "")
        found = wrapped_commands.unwrap(_script(split) or "", split.args, module=split.module)
        script = checks.script_to_run(found.script, module=found.module)
        if found.wrapper is not None and VISIBLE_GPUS in found.wrapper.environment:
            os.environ[VISIBLE_GPUS] = found.wrapper.environment[VISIBLE_GPUS]  # for the default number of workers
        options = self._merged(ctx, Split(split.own, script, found.module, found.args, found.wrapper), script)
        _check_command(found, options, is_local="on" in ctx.params and options.on is None)
        return replace(options, messages=(*found.messages, *_wrapped_batches(options.asked), *options.messages))

    def _merged(self, ctx: click.Context, split: Split, script: str) -> RunOptions:
        from orch_runtime.frontend.options.file_options import FileOptions, with_selectors
        from orch_runtime.frontend.options.kept_options import KeptOptions

        params = ctx.params
        if "resume" not in params:  # `orch coordinator` needs the same options on each host, so it takes none over
            return _checked(ctx, split, script, None)
        if params["dashboard"] and params["no_dashboard"]:
            checks.refuse("--dashboard and --no-dashboard exclude each other: give one of them")
        typed, environment = option_words.parse(split.own), option_words.of_environment(os.environ)
        variables = _beside(typed, environment)
        given = variables | {flag: variables.get(flag, ()) + values for flag, values in typed.items()}
        switched_off = [*params["without"], *["--dashboard"] * params["no_dashboard"]]
        tables = config_file.load(params["config"], params["profile"])
        file = FileOptions(tables, environment | given, switched_off)
        for selectors in file.searches(script, split.args):
            params = with_selectors(ctx.params, selectors)
            location = _location(params["checkpoint"])
            resumed = None if params["on"] else _resumed(params, params["job"], script, split.args, location)
            if resumes := resumed is not None or bool(params["on"] and (params["resume"] or params["auto_resume"])):
                break
        kept = KeptOptions(selectors | given, switched_off)
        if resumes:
            _take_over(kept, params, split, resumed, is_default(ctx, "procs_per_worker"))
            kept.messages += [f"options from the environment: {option_words.shown(variables)}"] * bool(variables)
        chosen = file.choose(selectors, kept, is_resumed=resumed is not None or kept.recorded is not None)
        implied = tuple(word for layer in (chosen, kept.options, variables) for word in option_words.as_words(layer))
        try:
            with self.make_context(ctx.command_path, [*implied, *split.own]) as merged:
                options = _checked(merged, split, script, resumed)
        except (click.UsageError, ConfigurationError) as error:
            if not (sources := file.messages[: bool(chosen)] + kept.messages[: bool(kept.options)]):
                raise
            checks.refuse("; ".join([str(error), *sources]))
        changed = _other_arguments(params, options.asked, resumed) if resumes else ""
        offered = {"command line": typed, ENVIRONMENT: environment, RESUMED: kept.options}
        offered |= {table.origin: table.options for table in reversed(tables)}
        return replace(
            options,
            asked=replace(options.asked, other_arguments=changed),
            implied=implied,
            messages=(*file.messages, *kept.messages, *_other_shards(options), *filter(None, [changed])),
            has_config=bool(tables),
            origins=SettingOrigins(environment | option_words.parse([*implied, *split.own]), offered),
        )

    def invoke(self, ctx: click.Context) -> int:
        options = self.checked(ctx)
        if not ctx.params["show_config"]:
            return self._execute(options)
        assert options.origins is not None
        for message in options.messages:
            click.echo(f"orch: {message}", err=True)
        click.echo(options.origins.table(_derived(options)))
        return 0

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[OPTIONS]", "SCRIPT | -m MODULE", "[ARGS]..."]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        for kind, default in (("sync", DEFAULTS.sync), ("guard", DEFAULT_GUARD), ("consensus", DEFAULTS.consensus)):
            name = _value_of(f"--{kind}", ctx.meta["split"].own) or (default if ALL in ctx.meta else "")
            if not name:
                continue
            try:
                declared = plugins.installed().options(kind, name)
            except PluginError:
                continue  # --help must work even if the plugin cannot be loaded
            if declared:
                with formatter.section(f"Options of --{kind} {name}, as --{kind}-opt NAME=VALUE"):
                    formatter.write_dl([(option.name, f"{option.help}  [{option.default}]") for option in declared])


def split_run(argv: Sequence[str], takes_value: frozenset[str]) -> Split:
    """Split a command line into orch's own options, the script, and the script's arguments.

    `takes_value` contains the options that consume the following word as their value.
    """
    at = 0
    while at < len(argv):
        word = argv[at]
        if word == "-m" or (word.startswith("-m") and not word.startswith("--")):
            rest = argv[at + 1 :] if word == "-m" else [word[2:], *argv[at + 1 :]]
            return Split(tuple(argv[:at]), rest[0] if rest else None, True, tuple(rest[1:]))
        if word == "--":
            rest = argv[at + 1 :]
            return Split(tuple(argv[:at]), rest[0] if rest else None, False, tuple(rest[1:]))
        if not word.startswith("-") or word == "-":
            return Split(tuple(argv[:at]), word, False, tuple(argv[at + 1 :]))
        at += 2 if _with_dashes(word) in takes_value else 1
    return Split(tuple(argv), None, False, ())


def split_own(argv: Sequence[str]) -> tuple[str, ...]:
    """Return orch's own options, with which the arguments of `orch run` begin."""
    return split_run(argv, _takes_value(declared())).own


def script_words(script: str, args: Sequence[str], *, module: bool, wrapper: Wrapper | None = None) -> tuple[str, ...]:
    """Return the end of an `orch run` command line: the script, `-m MODULE` or a wrapper, and then `args`."""
    if wrapper is not None:
        return (*wrapper.words, *args)
    if module:
        return ("-m", script, *args)
    return (*(["--"] if script.startswith("-") else []), script, *args)


def earlier_submission(job: str | None, script: str, args: tuple[str, ...], *, is_auto: bool) -> JobSpec | None:
    """Return the spec of the job that `--on` resumes: `job`, or else the newest such job of `script`.

    With `--auto-resume` (`is_auto`), other arguments mean another job.
    """
    from orch_runtime.frontend.resume.find_checkpoints import is_of

    for path in newest_first(home()):
        if job in (None, path.name) and "@" not in path.name:  # JOB@HOST is an agent's folder
            described = read_description(path)
            if job is not None or (described.on and is_of(path, script, args if is_auto else None)):
                return replace(described.spec, name=JobName(path.name))
    return None


def _beside(typed: option_words.Options, environment: option_words.Options) -> option_words.Options:
    """Return the environment's options that apply beside the `typed` ones. KEY=VALUE pairs are replaced key by key."""
    from orch_runtime.frontend.options.kept_options import KeptOptions

    lower = KeptOptions(typed, ())
    lower.fill_in(environment)
    other_keys = {flag: values for flag, values in lower.options.items() if flag in typed}
    return option_words.without(environment, [*typed, "--summary"]) | other_keys


def _check_command(found: Unwrapped, options: RunOptions, *, is_local: bool) -> None:
    """Refuse a console script or a wrapper that cannot run with these options."""
    spec, on = options.asked, options.on
    if on is not None and on.sends_folder and not spec.module and wrapped_commands.is_console_script(spec.script):
        checks.refuse(f"--send-folder would send the folder of {spec.script}: leave it out, or use -m MODULE")
    if found.wrapper is not None and found.wrapper.hosts > 1 and is_local:
        checks.refuse(f"the command is for {found.wrapper.hosts} machines: run it only once; {_SEVERAL}")
    if found.needs_torchrun:
        if on is not None and found.wrapper is not None:
            per_host = on.per_host or max(1, found.wrapper.processes // found.wrapper.hosts)
            cluster = ClusterSpec(on.backend, on.target, on.options, per_host, code="sent" if on.sends_folder else "")
            spec = replace(spec, cluster=cluster)
        command = torchrun_hint.for_job(spec)
        checks.refuse(f"`orch run` does not support {found.needs_torchrun} in a launch command: use `{command}`")


def _wrapped_batches(spec: JobSpec) -> list[str]:
    """Return a message about the global batch of a job with a wrapper."""
    if spec.wrapper is None:
        return []
    if spec.per_worker_batches > 1:
        return [f"the script trains as with {spec.per_worker_batches} processes, each with a whole batch"]
    return ["the script trains as with one process, whose batch the workers share"]


def _other_arguments(params: Mapping[str, Any], asked: JobSpec, resumed: "Resumed | None") -> str:
    """Return a sentence about how the script's arguments differ from those of the resumed job, or ""."""
    from orch_runtime.frontend.options import recorded_options
    from orch_runtime.frontend.resume.find_checkpoints import last_arguments

    if resumed is not None:
        run = recorded_options.run_of(resumed, home())
        settings = wrapped_commands.differences(run[1].spec.wrapper, asked.wrapper) if run else ""
        return "; ".join(filter(None, [recorded_options.other_arguments(resumed, asked.args), settings]))
    if (earlier := earlier_submission(params["job"], asked.script, asked.args, is_auto=params["auto_resume"])) is None:
        return ""
    path = home() / earlier.name
    arguments = recorded_options.describe_arguments(last_arguments(path, read_description(path)), asked.args)
    return "; ".join(filter(None, [arguments, wrapped_commands.differences(earlier.wrapper, asked.wrapper)]))


def _derived(options: RunOptions) -> dict[str, tuple[object, str]]:
    """Return the defaults that depend on this machine, on other options or on the checkpoint, with their origins."""
    spec, resumed = options.asked, options.resumed
    origin = "default" if resumed is None else RESUMED
    names = ("workers", "min_workers", "max_workers", "keep_older", "telemetry")
    keeps_shards = resumed is not None and spec.recut_after_s is None
    return {
        **{f"--{_with_dashes(name)}": (str(getattr(spec, name)) or "-", "default") for name in names},
        "--shards": (resumed.shards if resumed and keeps_shards else "-" if spec.resume else spec.shards, origin),
        "--seed": (spec.seed, origin),
        "--procs-per-worker": (spec.procs_per_worker, origin),
        "--per-worker-batches": (str(spec.per_worker_batches > 0).lower(), origin),
    }


def _take_over(
    kept: "KeptOptions", params: Mapping[str, Any], split: Split, resumed: "Resumed | None", keeps_processes: bool
) -> None:
    """Choose the options to take over from the job that `resumed` names, or else from the one that `--on` resumes."""
    from orch_runtime.frontend.options import recorded_options
    from orch_runtime.frontend.options.kept_options import UNKNOWN

    script = split.script or ""
    program = script_words(script, split.args, module=split.module, wrapper=split.wrapper)
    if resumed is not None:
        processes = resumed.procs_per_worker if keeps_processes else params["procs_per_worker"]
        recorded = recorded_options.of_checkpoint(resumed)
        kept.take_over(recorded, resumed.job, program, processes)
    elif (earlier := earlier_submission(params["job"], script, split.args, is_auto=params["auto_resume"])) is None:
        kept.messages += [UNKNOWN] * params["resume"]
    else:
        path = home() / earlier.name
        recorded = recorded_options.of_folder(path, read_description(path))
        kept.take_over(recorded, earlier.name, program, earlier.procs_per_worker)


def _other_shards(options: RunOptions) -> list[str]:
    """Return a message if `--recut-after` gives a resumed job another shard count than its checkpoint has."""
    spec, before = options.asked, options.resumed.shards if options.resumed else None
    if spec.recut_after_s is None or spec.fixed_shards or before in (None, spec.shards):
        return []
    return [
        f"with --recut-after the number of shards follows the workers, from {before} to {spec.shards}, which changes "
        f"the weights; --shards {before} keeps it"
    ]


def _checked(ctx: click.Context, split: Split, script: str, resumed: "Resumed | None") -> RunOptions:
    """Build `RunOptions` from click's parsed values, checking the options against each other and the plugins."""
    given = wrapped_commands.with_processes(ctx.params, split.wrapper)
    installed = plugins.installed()
    location = _location(given.get("checkpoint"))
    on = read_on(given, lambda name: is_default(ctx, name))
    is_auto = given.get("auto_resume", False)
    resumes_there = on is not None and (given["resume"] or is_auto)  # each host searches its checkpoints
    earlier = earlier_submission(given["job"], script, split.args, is_auto=is_auto) if resumes_there else resumed
    if earlier is not None and is_default(ctx, "procs_per_worker"):
        given = {**given, "procs_per_worker": earlier.procs_per_worker}
    if earlier is not None:
        wrapped_commands.check_resumed(split.wrapper, given, earlier.per_worker_batches)
    values = {name: given[name] for name in STORED & given.keys()} | _workers(given) | _checkpoints(ctx, location)
    asked = replace(DEFAULTS, **values, script=script, module=split.module, args=split.args, is_repeated=is_auto)
    if split.wrapper is not None:
        asked = replace(asked, wrapper=split.wrapper, threads=split.wrapper.threads)
    if resumed is not None:
        seed = resumed.seed if is_default(ctx, "seed") else asked.seed
        asked = replace(asked, seed=seed, checkpoint=resumed.checkpoint, resume=resumed.names)
        if asked.recut_after_s is not None and not asked.fixed_shards and resumed.shards:
            shards = asked.shards if asked.shards > resumed.too_few_shards else resumed.shards
            asked = replace(asked, shards=shards, too_few_shards=resumed.too_few_shards)
    keeps_batches = earlier is not None and earlier.per_worker_batches and given["per_worker_batches"]
    asked = _with_batches(asked, given, earlier if keeps_batches else resumed)
    checks.fits_sharding(asked)
    checks.fits_recutting(asked)
    if resumes_there:
        asked = replace(asked, resume=(NEWEST,), auto_resume=given["auto_resume"])
    options = RunOptions(
        asked,
        split.own,
        given.get("coordinators", COORDINATORS),
        given["job"],
        given.get("summary"),
        resumed=resumed,
        auto_resume=given.get("auto_resume", False),
        on=on,
        observers=read_observers(given),
        detach=given.get("detach", False),
    ).with_dashboard(given)
    asked = options.asked
    installed.convert("consensus", asked.consensus, asked.consensus_options)
    if on is not None:
        installed.load("launch", on.backend)
    servers = installed.count_servers(asked.sync, asked.sync_options)
    if asked.guard_options and not asked.guard:
        checks.refuse("--guard-opt has no effect with --guard off: leave one of them out")
    if asked.guard_options or asked.guard != DEFAULT_GUARD:
        installed.make_guard(asked.guard, asked.guard_options)
    if asked.telemetry:
        installed.load("telemetry", asked.telemetry)
    return replace(options, asked=replace(asked, servers=servers))


def _workers(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `JobSpec` fields for the number of workers and the shard count."""
    workers, low, high = checks.worker_numbers(
        given["workers"], given["min_workers"], given["max_workers"], given.get("procs_per_worker", 1)
    )
    fixed = given["shards"] is not None
    cuts = given["shards"] if fixed else ((0, workers),)
    return {
        "workers": workers,
        "min_workers": low,
        "max_workers": high,
        "shards": cuts[0][1],
        "cuts": cuts[1:],
        "fixed_shards": fixed,
    }


def _with_batches(spec: JobSpec, given: Mapping[str, Any], resumed: "Resumed | JobSpec | None") -> JobSpec:
    """Apply `--per-worker-batches` to a spec. The flag fixes the shard count for all runs of a job."""
    wanted = spec.shards if given["per_worker_batches"] else 0
    count = wanted if resumed is None else resumed.per_worker_batches
    if wanted and not count:
        checks.refuse("the job began without --per-worker-batches, and its global batch cannot change: leave it out")
    if not count:
        return spec
    if spec.cuts or (spec.fixed_shards and spec.shards != count):
        checks.refuse(f"with --per-worker-batches the job keeps its {count} shards: give --shards {count}, or none")
    return replace(spec, per_worker_batches=count, shards=count, fixed_shards=True)


def _checkpoints(ctx: click.Context, location: str) -> dict[str, Any]:
    """Return the `JobSpec` fields for the location, interval and retention of checkpoints.

    With `--keep-last`, no older checkpoints are kept by default, because the user has planned disk space for that
    number.
    """
    given = ctx.params
    if given["keep_best"] and given["checkpoint"] == "off":
        checks.refuse("--keep-best has no effect with --checkpoint off: leave one of them out")
    steps, seconds = given["checkpoint_every"]
    older = given["keep_older"]
    if older is None:
        older = DEFAULTS.keep_older if is_default(ctx, "keep_last") else 0
    return {
        "checkpoint": location,
        "checkpoint_every_steps": steps,
        "checkpoint_every_s": seconds,
        "keep_older": older,
    }


def _script(split: Split) -> str | None:
    """Return the script's name, but reject a port or a plugin's name that directly follows `--dashboard`."""
    if split.own and split.own[-1] == "--dashboard" and split.script is not None and not split.module:
        if split.script.isdigit():
            checks.refuse(f"--dashboard takes no port: use --dashboard --dashboard-port {split.script} instead")
        if plugins.installed().has("dashboard", split.script) and not os.path.isfile(split.script):
            checks.refuse(f"--dashboard takes no name: use --dashboard --dashboard-plugin {split.script} instead")
    return split.script


def _ways_to_resume(given: Mapping[str, Any]) -> list[str]:
    return [way for way in WAYS_TO_RESUME if given.get(way.removeprefix("--").replace("-", "_"))]


def _resumed(
    given: Mapping[str, Any], job: str | None, script: str, args: tuple[str, ...], location: str
) -> "Resumed | None":
    """Find the job and checkpoints that a resume option selects, or return None if a new job starts.

    `location` is where new checkpoints are written. It is also searched if it was given with `--checkpoint`.
    """
    ways = _ways_to_resume(given)
    if not ways:
        return None
    if len(ways) > 1:
        checks.refuse(f"{' and '.join(ways)} exclude each other: give one of them")
    if given["checkpoint"] == "off":
        checks.refuse(f"--checkpoint off with {ways[0]}: leave one out, because a resumed job needs a checkpoint")
    if not location:
        checks.refuse(f"{ways[0]} needs checkpoints: give --checkpoint, or run {install_command('checkpoint-local')}")
    from orch_runtime.frontend.resume import auto_resume, find_checkpoints, missing_marks

    where = location if given["checkpoint"] else None
    if given["auto_resume"]:
        return auto_resume.find(home(), where, job, script, args)
    missing_marks.write(home(), where, job, script)
    if where is None:
        return find_checkpoints.find(home(), job, script, given["resume_from"])
    return find_checkpoints.find_in(where, job, script, given["resume_from"])


def _location(given: str | None) -> str:
    """Resolve the value of `--checkpoint` to a location, or to "" if checkpoints are disabled.

    Without the option, checkpoints go to the job folder if the local checkpoint plugin is installed.
    """
    if given is None:
        available = plugins.installed().available()
        known = any((plugin.kind, plugin.name) == ("checkpoint", "local") for plugin in available)
        return CHECKPOINTS if known else ""
    return "" if given == "off" else location_of(given)


def _takes_value(params: Sequence[click.Parameter]) -> frozenset[str]:
    options = [param for param in params if isinstance(param, click.Option) and not param.is_flag]
    return frozenset(name for option in options for name in option.opts)


def _value_of(option: str, own: Sequence[str]) -> str | None:
    found = None
    for at, word in enumerate(own):
        name, equals, value = word.partition("=")
        if _with_dashes(name) == option:
            found = value if equals else own[at + 1] if at + 1 < len(own) else None
    return found


def _with_dashes(name: str) -> str:
    return name.replace("_", "-")
