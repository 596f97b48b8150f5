"""The merging of a job's options from all places where they can be set.

The command line has the highest priority. It is followed by environment variables, the earlier run of a resumed job,
and the configuration file. An option is dropped if a source with a higher priority overrides or contradicts it. The
remaining values are then validated and converted from strings.
"""

import os
from dataclasses import replace

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_runtime.agent.folder import home, read_description
from orch_runtime.frontend.options import (
    changed_arguments,
    config_file,
    job_settings,
    job_variables,
    recorded_options,
    required_plugins,
    resumed_job,
    thread_options,
    typed_secrets,
)
from orch_runtime.frontend.options.command_line import Split, script_words
from orch_runtime.frontend.options.file_options import FileOptions
from orch_runtime.frontend.options.kept_options import UNKNOWN, KeptOptions
from orch_runtime.frontend.options.option_layer import OptionLayer
from orch_runtime.frontend.options.option_table import (
    Options,
    as_words,
    combined,
    of_environment,
    only_kept,
    parse,
    shown,
    without,
)
from orch_runtime.frontend.options.option_values import OptionValues
from orch_runtime.frontend.options.recorded_options import RecordedOptions
from orch_runtime.frontend.options.run_checks import refuse
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.setting_origins import ENVIRONMENT, RESUMED, SettingOrigins
from orch_runtime.frontend.resume.find_checkpoints import Resumed


def merge(values: OptionValues, split: Split) -> RunOptions:
    """Merge and validate a job's options from the command line, environment, earlier run and configuration file.

    `split` is the command line, divided into orch's options, the script and the script's arguments. `values` holds the
    option values that click has parsed from the command line and the environment.
    """
    if values["dashboard"] and values["no_dashboard"]:
        refuse("--dashboard and --no-dashboard exclude each other: give one of them")
    typed = parse(split.own)
    environment = of_environment(os.environ)
    variables = _environment_options(typed, environment)
    given = combined(variables, typed)
    switched_off = [*values["without"], *["--dashboard"] * values["no_dashboard"]]
    tables = config_file.load(values["config"], values["profile"])
    file = FileOptions(tables, environment | given, switched_off)

    known = without(combined(*(table.options for table in tables), given), switched_off)
    typed_secrets.declare(known.get("--secret", ()), known.get("--env", ()))
    with required_plugins.reporting_all_missing(known), job_variables.exported(known.get("--env", ())):
        split = replace(split, args=typed_secrets.conceal(split.args))  # as the job to resume has recorded them
        selectors, resumed = _search(file, values, split)
    selected = values.updated(selectors)
    earlier = resumed or resumed_job.submitted(selected, split)
    recorded = _recorded(earlier)
    keeps_threads = earlier is not None and "--threads" not in switched_off
    if "--threads" in typed:
        count = None
    elif keeps_threads:
        count = thread_options.newly_requested(typed, split.wrapper, recorded)
    else:
        count = thread_options.requested(typed, split.wrapper)
    threads = thread_options.as_option(count, known, recorded.options if recorded else {})
    variables = without(variables, threads)
    kept = KeptOptions(selectors | given | threads, switched_off)
    if resumed is not None or resumed_job.is_on_other_hosts(selected):
        _take_over(kept, selected, split, earlier, recorded)
        kept.messages += [f"options from the environment: {shown(variables)}"] * bool(variables)
    chosen = file.choose(selectors, kept, is_resumed=resumed is not None or kept.recorded is not None)

    merged = combined(chosen, kept.options, variables, threads, typed)
    implied_threads = threads
    if count is None and "--threads" not in (*merged, *switched_off):
        implied_threads = _remaining_threads(chosen, earlier, recorded)
        merged |= implied_threads
    try:
        values = values.updated(merged)
        with job_variables.exported(values.by_key.get("env", ())):
            options = job_settings.build(values, split, resumed)
    except (click.UsageError, ConfigurationError) as error:
        if not (sources := file.messages[: bool(chosen)] + kept.messages[: bool(kept.options)]):
            raise
        refuse("; ".join([str(error), *sources]))
    changed = "" if earlier is None else changed_arguments.since(earlier, options.asked)
    offered = {"command line": typed | threads, ENVIRONMENT: environment, RESUMED: kept.options}
    offered |= {table.origin: table.options for table in reversed(tables)}
    for table in tables if not keeps_threads else ():
        offered[table.origin] = thread_options.as_option(thread_options.requested(table.options)) | table.options
    return replace(
        options,
        asked=replace(options.asked, other_arguments=changed),
        implied=(*as_words(without(chosen, threads)), *as_words(kept.options), *as_words(variables | implied_threads)),
        messages=(*file.messages, *kept.messages, *_shard_change_messages(options), *filter(None, [changed])),
        has_config=bool(tables),
        origins=SettingOrigins(merged, offered),
    )


def _environment_options(typed: Options, environment: Options) -> Options:
    """Return the options that environment variables set and that the command-line options `typed` do not override.

    An option that holds several KEY=VALUE pairs loses only the pairs whose keys are also on the command line. Options
    that apply to a single run, and so are never inherited by a resumed job, are left out.
    """
    other_keys = {name: values for name, values in OptionLayer(typed).fill_in(environment).items() if name in typed}
    return only_kept(without(environment, typed) | other_keys)


def _search(file: FileOptions, values: OptionValues, split: Split) -> tuple[Options, Resumed | None]:
    """Find the job to resume, taking into account the configuration file's options such as `--job` and `--checkpoint`.

    Returns a pair. The first item has the file's options that the search used. The second describes the job and its
    checkpoints, or is None if none were found.
    """
    for selectors in file.searches(split.script or "", split.args):
        selected = values.updated(selectors)
        resumed = resumed_job.find(selected, split.script or "", split.args)
        if resumed is not None or resumed_job.is_on_other_hosts(selected):
            break
    return selectors, resumed


def _recorded(earlier: Resumed | JobSpec | None) -> RecordedOptions | None:
    """Return the options of the job that is being resumed, or None if they are unknown or the job is new."""
    if earlier is None:
        return None
    if isinstance(earlier, Resumed):
        return recorded_options.of_checkpoint(earlier)
    path = home() / earlier.name
    return recorded_options.of_folder(path, read_description(path))


def _remaining_threads(
    of_file: Options, earlier: Resumed | JobSpec | None, recorded: RecordedOptions | None
) -> Options:
    """Return `--threads` for a job that gets this option from no source directly.

    A new job follows `env` in its configuration file. A resumed job keeps its number even if it inherits no other
    option, for example after a move from a cluster to this machine.
    """
    if earlier is None:
        return thread_options.as_option(thread_options.requested(of_file))
    if recorded is None:
        return thread_options.as_option(earlier.threads)
    return {name: values for name, values in recorded.options.items() if name == "--threads"}


def _take_over(
    kept: KeptOptions,
    values: OptionValues,
    split: Split,
    earlier: Resumed | JobSpec | None,
    recorded: RecordedOptions | None,
) -> None:
    """Read the options of the job that is being resumed, and store those that the new run inherits in `kept`.

    `earlier` normally describes the checkpoints that were found for that job. For a job on remote hosts, it may be the
    job's saved settings instead. It is None if this host knows nothing about the job.
    """
    program = script_words(split.script or "", split.args, module=split.module, wrapper=split.wrapper)
    if isinstance(earlier, Resumed):
        processes = earlier.procs_per_worker if values.is_default("procs_per_worker") else values["procs_per_worker"]
        kept.take_over(recorded, earlier.job, program, processes)
    elif earlier is not None:
        kept.take_over(recorded, earlier.name, program, earlier.procs_per_worker)
    elif values["resume"]:
        kept.messages.append(UNKNOWN)


def _shard_change_messages(options: RunOptions) -> list[str]:
    """Return a warning if a resumed job will split batches into a different number of shards than before.

    This happens with `--recut-after`, which adapts the number of shards to the number of workers.
    """
    spec = options.asked
    before = options.resumed.shards if options.resumed else None
    if spec.recut_after_s is None or spec.fixed_shards or before in (None, spec.shards):
        return []
    return [
        f"with --recut-after the number of shards follows the workers, from {before} to {spec.shards}, which changes "
        f"the weights; --shards {before} keeps it"
    ]
