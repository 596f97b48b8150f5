"""The decision whether a command with `--restart-args` resumes a job, from the job folders on this host.

`orch resume` only repeats the command, as a batch scheduler does. So a command resumes the newest job with the same
directory, script and arguments, and with the same name if it gives one, unless that job has finished.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile, JobStatus
from orch_runtime.api.cli import RunOptions, refuse
from orch_runtime.api.jobs import is_living, jobs_home, newest_first, read_description, read_outcome
from orch_torchrun.restart_args import Period, pattern_of
from orch_torchrun.settings import MODE, settings_of

RUNS_KEPT = 64
CLOCK_SKEW_S = 2.0  # by which a file server may be ahead when the script saves just before its end


def with_earlier_runs(options: RunOptions) -> RunOptions:
    """Return the options with the periods in which the resumed job has run, if the command resumes one."""
    spec, settings, jobs = options.asked, settings_of(options.asked), [*_jobs_here()]
    pattern = pattern_of(settings.restart_args)
    for path, job in jobs:
        may_join = settings.max_hosts > 1 and options.on is None and options.job in (None, job.job)
        if pattern and pattern == pattern_of(settings_of(job.spec).restart_args) and is_living(path) and not may_join:
            refuse(
                f"the running job {job.job} also looks for {pattern}, so each could load the other's checkpoints: "
                "give each job its own output folder, and name that in --restart-args"
            )
    for path, job in jobs:
        is_same = (job.spec.script, job.spec.args) == (spec.script, spec.args) and options.job in (None, job.job)
        if is_same and not is_living(path):
            if not (runs := _runs(path, job, has_pattern=bool(pattern))):
                break
            spec = replace(spec, mode_settings=replace(settings, earlier_runs=runs).encode())
            message = f"this resumes the unfinished job {job.job} with --restart-args; a new --job NAME begins anew"
            return replace(options, asked=spec, messages=(*options.messages, message))
    return options


def _jobs_here() -> Iterator[tuple[Path, JobFile]]:
    for path in newest_first(jobs_home()):
        with suppress(ConfigurationError):
            if (job := read_description(path)).spec.mode == MODE and job.directory == os.getcwd():
                yield path, job


def _runs(path: Path, job: JobFile, *, has_pattern: bool) -> tuple[Period, ...]:
    end, before = read_outcome(path), settings_of(job.spec).earlier_runs
    if end.how == JobStatus.FINISHED:
        return ()
    if end.how == JobStatus.FAILED and not (end.step or has_pattern):
        return before  # it has saved nothing, so the script's flag for resuming would fail
    is_end_known = end.how in (JobStatus.FAILED, JobStatus.STOPPED, JobStatus.INTERRUPTED)
    return (*before, (job.started_at, end.at + CLOCK_SKEW_S if is_end_known else time.time()))[-RUNS_KEPT:]
