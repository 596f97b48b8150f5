"""The construction of a job's settings from its option values, including checks that span several options."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from orch_core import plugins
from orch_core.contracts.guard import DEFAULT_GUARD
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.frontend.options import required_plugins, slurm_options, wrapped_commands
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.command_line import Split
from orch_runtime.frontend.options.flag_declaration import DEFAULTS
from orch_runtime.frontend.options.job_variables import with_variables
from orch_runtime.frontend.options.launcher_options import read as read_on
from orch_runtime.frontend.options.observer_options import read_observers
from orch_runtime.frontend.options.option_values import OptionValues
from orch_runtime.frontend.options.resumed_job import checkpoint_location, is_on_other_hosts, submitted
from orch_runtime.frontend.options.run_flags import COORDINATORS, FLAGS
from orch_runtime.frontend.options.run_options import RunOptions

if TYPE_CHECKING:
    from orch_runtime.frontend.resume.find_checkpoints import Resumed


def build(values: OptionValues, split: Split, resumed: Resumed | None) -> RunOptions:
    """Build a job's `RunOptions` from the final value of each option.

    This also checks that the options are compatible with each other and with the installed plugins.
    """
    counted = wrapped_commands.with_processes(values.by_key, split.wrapper, is_resumed=resumed is not None)
    given = slurm_options.with_workers(counted)
    required_plugins.require(given)
    installed = plugins.installed()
    location = checkpoint_location(given.get("checkpoint"))
    on = read_on(given, values.is_default)
    is_auto = given.get("auto_resume", False)
    slurm_options.check_requeue(given, on, resumes=is_auto or given.get("resume", False))
    earlier = resumed or submitted(values, split)
    if earlier is not None and values.is_default("procs_per_worker"):
        given = {**given, "procs_per_worker": earlier.procs_per_worker}
    if earlier is not None:
        wrapped_commands.check_resumed(split.wrapper, given, earlier.per_worker_batches)
    if split.wrapper is not None and earlier is None and values.is_default("threads"):
        given = {**given, "threads": split.wrapper.threads}
    fields = {flag.field: given[flag.field] for flag in FLAGS.values() if flag.field}
    fields |= _workers(given) | _checkpoints(values, location)
    fields |= {"script": split.script or "", "module": split.module, "args": split.args, "wrapper": split.wrapper}
    asked = replace(DEFAULTS, **fields, is_repeated=is_auto)
    if earlier is not None and values.is_default("seed"):
        asked = replace(asked, seed=earlier.seed)
    if resumed is not None:
        asked = replace(asked, checkpoint=resumed.checkpoint, resume=resumed.names)
        if asked.recut_after_s is not None and not asked.fixed_shards and resumed.shards:
            shards = asked.shards if asked.shards > resumed.too_few_shards else resumed.shards
            asked = replace(asked, shards=shards, too_few_shards=resumed.too_few_shards)
    keeps_batches = earlier is not None and earlier.per_worker_batches and given["per_worker_batches"]
    asked = _with_batches(asked, given, earlier if keeps_batches else resumed)
    checks.fits_sharding(asked)
    checks.fits_recutting(asked)
    if is_on_other_hosts(values):
        asked = replace(asked, resume=(NEWEST,), auto_resume=is_auto)
    options = RunOptions(
        with_variables(asked, given),
        split.own,
        given.get("coordinators", COORDINATORS),
        given["job"],
        given.get("summary"),
        resumed=resumed,
        auto_resume=is_auto,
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
    options.check_telemetry()
    return replace(options, asked=replace(asked, servers=servers))


def _workers(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `JobSpec` fields for the number of workers and the shard count."""
    workers, low, high = checks.worker_numbers(
        given["workers"], given["min_workers"], given["max_workers"], given.get("procs_per_worker", 1), given["threads"]
    )
    fixed = given["shards"] is not None
    reshardings = given["shards"] if fixed else ((0, workers),)
    return {
        "workers": workers,
        "min_workers": low,
        "max_workers": high,
        "shards": reshardings[0][1],
        "cuts": reshardings[1:],
        "fixed_shards": fixed,
    }


def _with_batches(spec: JobSpec, given: Mapping[str, Any], resumed: Resumed | JobSpec | None) -> JobSpec:
    """Return the job's settings `spec`, adjusted for the option `--per-worker-batches`.

    With this option, each shard is a whole batch of the script, like the batch of one process under torchrun. Changing
    the number of shards would then change the global batch size. So the number is fixed, even when the job is resumed.
    """
    wanted = spec.shards if given["per_worker_batches"] else 0
    count = wanted if resumed is None else resumed.per_worker_batches
    if wanted and not count:
        checks.refuse("the job began without --per-worker-batches, and its global batch cannot change: leave it out")
    if not count:
        return spec
    if spec.cuts or (spec.fixed_shards and spec.shards != count):
        checks.refuse(f"with --per-worker-batches the job keeps its {count} shards: give --shards {count}, or none")
    return replace(spec, per_worker_batches=count, shards=count, fixed_shards=True)


def _checkpoints(given: OptionValues, location: str) -> dict[str, Any]:
    """Return the `JobSpec` fields for the location, interval and retention of checkpoints.

    By default, a job keeps some older checkpoints in addition to the newest ones. An explicit `--keep-last N` turns
    that default off, because the user has probably planned disk space for only N checkpoints.
    """
    if given["keep_best"] and given["checkpoint"] == "off":
        checks.refuse("--keep-best has no effect with --checkpoint off: leave one of them out")
    steps, seconds = given["checkpoint_every"]
    older = given["keep_older"]
    if older is None:
        older = DEFAULTS.keep_older if given.is_default("keep_last") else 0
    return {
        "checkpoint": location,
        "checkpoint_every_steps": steps,
        "checkpoint_every_s": seconds,
        "keep_older": older,
    }
