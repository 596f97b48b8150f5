"""Warnings about a job that can start, but probably does not do what the user intends."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from orch_core import cgroups, plugins
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile, JobSpec
from orch_core.contracts.summary import Summary
from orch_runtime.agent import folder
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.command_line import split_own, value_of
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.thread_options import OPTION, VARIABLE, of_variables
from orch_runtime.frontend.output import resume_command
from orch_runtime.local.temporary_places import is_package_cache
from orch_runtime.mode_traits import traits_of

EFFECT = "which may change the last bits of the weights"  # of another number of threads


def result_warnings(options: RunOptions) -> list[str]:
    """Return warnings if the results of a job that is about to start could be lost.

    One warning says that the job cannot write checkpoints. The other says that files which the script writes to its
    working directory will not be kept.
    """
    warnings = _missing_store(options.asked, (*options.implied, *options.typed))
    return [f"WARNING: {text}" for text in (*warnings, *([] if options.on else _lost_directory(os.getcwd())))]


def with_result_warnings(summary: Summary, job: JobFile) -> Summary:
    """Repeat the startup warnings about missing checkpoints or lost output files in a job's final summary.

    This applies only to jobs started with `orch run`. See :func:`result_warnings`.
    """
    if job.again[:1] != ("run",):
        return summary
    warnings = (
        *_missing_store(job.spec, split_own(job.again[1:])),
        *([] if job.on else _lost_directory(job.directory)),
    )
    return replace(summary, warnings=(*summary.warnings, *warnings))


def same_command(options: RunOptions) -> list[str]:
    """Return a note if a running job was started in this directory with the same options, script and arguments."""
    return [
        f"the same command is already running as job {name}, and this is a separate job; watch the earlier job with "
        f"`orch status --watch --job {name}`, or stop it with `orch stop --job {name}`"
        for name in [*_jobs_of_same_command(options)][:1]
    ]


def thread_hint(options: RunOptions) -> list[str]:
    """Return one message if the job overrides OMP_NUM_THREADS or leaves most cores idle, and otherwise none."""
    spec = options.asked
    if not traits_of(spec.mode).uses_protocol:
        return []
    if (passed := of_variables(spec.variables)) is not None:
        return _overridden_threads(passed, spec.threads)
    if OPTION in options.merged or run_checks.gpus():
        return []
    return _overridden_threads(of_variables(os.environ), spec.threads) or _idle_cores(options)


def _overridden_threads(wanted: int | None, threads: int) -> list[str]:
    if wanted in (None, threads):
        return []
    return [
        f"{VARIABLE} is {wanted}, but torch uses {threads} thread{'s' * (threads > 1)} in this job: to use {wanted}, "
        f"give {OPTION} {wanted}, {EFFECT}"
    ]


def _idle_cores(options: RunOptions) -> list[str]:
    spec = options.asked
    if options.on is not None or spec.resume:
        return []
    cores = int(cgroups.cpus())
    processes = (spec.workers + spec.servers) * spec.procs_per_worker
    if 2 * processes >= cores:
        return []
    return [
        f"the job computes on {processes} of {cores} cores: to use more, give {OPTION} {cores // processes}, {EFFECT}"
    ]


def _missing_store(spec: JobSpec, option_words: Sequence[str]) -> list[str]:
    if spec.checkpoint or traits_of(spec.mode).script_saves or value_of("--checkpoint", option_words) == "off":
        return []
    reason = plugins.missing("checkpoint", plugins.LOCAL)
    return [f"this job writes no checkpoints and cannot be resumed, because {reason}"]


def _lost_directory(directory: str) -> list[str]:
    if not is_package_cache(directory):
        return []
    return [
        f"Ray will delete the files that the script writes to its working directory, but keeps the job's folder in "
        f"{folder.home()}: give the script an absolute path, or add --on ray, which keeps them"
    ]


def _jobs_of_same_command(options: RunOptions) -> Iterator[str]:
    for path in filter(folder.is_living, folder.newest_first(folder.home())):
        with suppress(ConfigurationError):  # the other job's folder may be damaged
            job = folder.read_description(path)
            is_same = job.directory == os.getcwd() and job.again == resume_command.resumed("run", options, job.job)
            if is_same and job.job != options.job:
                yield job.job
