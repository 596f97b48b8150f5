"""The options of an earlier run, read from its job folder or else from its checkpoint.

The folder is private, and has the whole command line. A checkpoint may be shared, so it neither stores nor supplies
options that can hold a secret, run a command or open a port to other hosts.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from orch_core import cgroups
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile, JobStatus, StartOptions
from orch_runtime.agent import folder, scaled_workers
from orch_runtime.agent.previous_runs import PREVIOUS, SUMMARY
from orch_runtime.checkpoints import manifests
from orch_runtime.cli.options import option_words, run_checks
from orch_runtime.cli.options.option_words import SECRET, Options, without
from orch_runtime.cli.options.run_flags import COORDINATORS, DEFAULTS
from orch_runtime.cli.resume.find_checkpoints import Resumed

NEVER_KEPT = (
    "--resume", "--resume-from", "--auto-resume", "--job", "--summary", "--detach", "--dry-run", "--without",
    "--no-dashboard", "-m",
)  # fmt: skip
PRIVATE = ("--health-check", "--dashboard-host", "--dashboard-url", "--on", "--on-opt", "--host", "--insecure")
OF_OLD_SPECS = {
    "--min-workers": "min_workers",
    "--sync": "sync",
    "--consensus": "consensus",
    "--telemetry": "telemetry",
    "--max-restarts": "max_restarts",
    "--check-every": "check_every",
    "--step-timeout": "step_timeout_s",
    "--deal": "deal",
    "--keep-last": "keep_last",
}


@dataclass(frozen=True, slots=True)
class RecordedOptions:
    """What is known about the options of an earlier run."""

    options: Options
    start: StartOptions | None = None  # None: an earlier release has started the run
    missing: tuple[str, ...] = ()  # the run had these options too, but only its folder can supply them


def for_checkpoints(words: tuple[str, ...]) -> StartOptions:
    """Return what the checkpoints of a run that starts on this host record of its options `words`."""
    options = without(option_words.parse(words), (*NEVER_KEPT, "--checkpoint"))
    private = tuple(flag for flag, values in options.items() if flag in PRIVATE or any(map(SECRET.search, values)))
    return StartOptions(without(options, private), private, run_checks.gpus(), int(cgroups.cpus()))


def of_checkpoint(resumed: Resumed, *, is_named: bool) -> RecordedOptions | None:
    """Return the options of the run that has written the checkpoint to resume from, or None if they are unknown.

    Unless the user has named the checkpoint, a later run that resumed from it counts instead, if it has not failed.
    Other runs in the folder never count: they may be different experiments with the same job name.
    """
    name = resumed.names[-1]
    for path, job in sorted(_runs(folder.home() / resumed.job), key=lambda run: -run[1].started_at):
        has_written = manifests.run_of(manifests.name_of(job.started_at, 0, 0)) == manifests.run_of(name)
        if has_written or (not is_named and job.spec.resume[-1:] == (name,) and not _has_failed(path)):
            return of_folder(path, job)
    try:
        start = msgspec.convert(resumed.start_options, StartOptions)
    except msgspec.ValidationError:
        return None
    refused = [flag for flag, values in start.options.items() if not _is_portable(flag, values)]
    return RecordedOptions(without(dict(start.options), refused), start, (*start.withheld, *refused))


def of_folder(path: Path, job: JobFile) -> RecordedOptions | None:
    """Return the options of the run `job` with the folder `path`, or None if `orch run` has not started it."""
    if job.again and job.again[0] != "run":
        return None
    options = without(option_words.parse(job.again[1:]), NEVER_KEPT) if job.again else _of_old_spec(path, job)
    options.pop("--checkpoint", None)
    if job.spec.shares_place:
        options["--checkpoint"] = (job.spec.checkpoint,)  # as typed, it may be relative to another folder
    if (workers := scaled_workers.read(path)) is not None:
        options["--workers"] = (str(workers),)
    return RecordedOptions(options, job.spec.start_options)


def _is_portable(flag: str, values: tuple[str, ...]) -> bool:
    if flag == "--keep-last" and values in [(str(count),) for count in range(DEFAULTS.keep_last)]:
        return False  # it would soon delete the resumed checkpoint, which may be a backup or another user's
    option = option_words.by_flag().get(flag)
    return option is not None and option.is_flag != bool(values) and flag not in (*PRIVATE, *NEVER_KEPT, "--checkpoint")


def _runs(path: Path) -> Iterator[tuple[Path, JobFile]]:
    for run in (*path.glob(f"{PREVIOUS}*"), path):
        with suppress(ConfigurationError):
            yield run, folder.read_description(run)


def _has_failed(path: Path) -> bool:
    with suppress(OSError, ValueError, LookupError, TypeError):
        return bool(json.loads((path / SUMMARY).read_bytes())["status"] == JobStatus.FAILED)
    return False


def _of_old_spec(path: Path, job: JobFile) -> Options:
    """Reconstruct the options of a run from a release that has not stored its command line."""
    spec = job.spec
    every_s = f"{spec.checkpoint_every_s:g}s" if spec.checkpoint_every_s != DEFAULTS.checkpoint_every_s else None
    values = {
        "--workers": spec.workers,
        "--max-workers": spec.max_workers if spec.max_workers != run_checks.MOST_WORKERS else None,
        "--shards": ",".join([str(spec.shards), *(f"{n}@{at}" for at, n in spec.cuts)]) if spec.fixed_shards else None,
        "--coordinators": len(job.coordinators) if len(job.coordinators) != COORDINATORS else None,
        "--checkpoint-every": spec.checkpoint_every_steps or every_s,
    }
    for flag, field in OF_OLD_SPECS.items():
        if getattr(spec, field) != getattr(DEFAULTS, field):
            values[flag] = getattr(spec, field)
    options: Options = {flag: (str(value),) for flag, value in values.items() if value is not None}
    if spec.sync_options:
        options["--sync-opt"] = tuple(f"{key}={value}" for key, value in spec.sync_options.items())
    if (path / "dashboard.log").exists():
        options = without(options, ["--telemetry"] if spec.telemetry == "otlp" else []) | {"--dashboard": ()}
    return options
