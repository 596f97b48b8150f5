"""The options and arguments of an earlier run, read from its job folder or else from its checkpoint.

The folder is private, and has the whole command line. A checkpoint may be shared, so it neither stores nor supplies
options that can hold a secret, run a command or open a port to other hosts.
"""

import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from orch_core import cgroups
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile, JobStatus, StartOptions
from orch_runtime.agent import folder, scaled_workers
from orch_runtime.agent.previous_runs import SUMMARY, run_folders
from orch_runtime.checkpoints import manifests
from orch_runtime.frontend.options import option_words, run_checks
from orch_runtime.frontend.options.observer_options import hide_secrets
from orch_runtime.frontend.options.option_words import SECRET, Options, without
from orch_runtime.frontend.options.run_flags import COORDINATORS, DEFAULTS
from orch_runtime.frontend.resume.find_checkpoints import Resumed, last_arguments
from orch_runtime.protocol.checkpoint.names import run_id

NEVER_KEPT = (
    "--resume", "--resume-from", "--auto-resume", "--job", "--summary", "--detach", "--dry-run", "--without",
    "--no-dashboard", "-m", "--config", "--profile", "--show-config",
)  # fmt: skip
PRIVATE = (
    "--health-check",
    "--dashboard-host",
    "--dashboard-url",
    "--on",
    "--on-opt",
    "--consensus-opt",
    "--host",
    "--insecure",
    "--notify",
    "--observer",
    "--observer-opt",
)
_FLAG = re.compile(r"--?[A-Za-z]")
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


def run_of(resumed: Resumed, root: Path) -> tuple[Path, JobFile] | None:
    """Return the folder and description of the run whose command `resumed` continues, or None if they are gone.

    That is the run that has written the checkpoint. Unless the user has named the checkpoint, a later run that resumed
    from it counts instead, if it has not failed. After going back, a failed run counts too if it has trained or
    repeats the arguments of the return. Other runs in the folder never count: they may be different experiments with
    the same job name.
    """
    name = resumed.names[-1]
    for path, job in sorted(_runs(root / resumed.job), key=lambda run: -run[1].started_at):
        run, summary = run_id(job.started_at), _summary(path)
        returns = [start for start in resumed.returns if start.run <= run]
        repeats = any(start.run < run and start.recipe.args == manifests.digest(job.spec.args) for start in returns)
        counts = summary.get("status") != JobStatus.FAILED or repeats or (returns and summary.get("first_step_s"))
        if run == manifests.run_of(name) or (not resumed.goes_back and job.spec.resume[-1:] == (name,) and counts):
            return path, job
    return None


def other_arguments(resumed: Resumed, args: tuple[str, ...]) -> str:
    """Return a sentence about how `args` differ from the arguments of the resumed job, or "" if they do not."""
    if (found := run_of(resumed, folder.home())) is not None:
        return describe_arguments(last_arguments(folder.home() / resumed.job, found[1]), args)
    if resumed.args in ("", manifests.digest(args)):
        return ""
    return f"the script's arguments differ from the checkpoint's, which only the job's folder has; now: {_shown(args)}"


def describe_arguments(before: Sequence[str], now: Sequence[str]) -> str:
    """Return a sentence that names the missing and the new arguments, or "" if there is no difference."""
    if [*before] == [*now]:
        return ""
    old, new = _grouped(before), _grouped(now)
    changes = {"missing": [one for one in old if one not in new], "new": [one for one in new if one not in old]}
    changes = changes if any(changes.values()) else {"before": old, "now": new}
    named = "; ".join(f"{label}: {_shown([*chain(*groups)])}" for label, groups in changes.items() if groups)
    return f"the job resumes with other arguments of the script ({named})"


def _grouped(args: Sequence[str]) -> list[list[str]]:
    """Split arguments into flags with their values."""
    groups: list[list[str]] = []
    for word in args:
        if groups and _FLAG.match(groups[-1][0]) and not _FLAG.match(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    return groups


def _shown(args: Sequence[str]) -> str:
    """Return arguments for the job's history, without values that look like secrets."""
    groups = _grouped(hide_secrets(args))  # orch's own options become the script's if they are typed after its name
    hidden = ([re.split("[=:]", one[0])[0], "..."] if SECRET.search("=".join(one)) else one for one in groups)
    return shlex.join(chain(*hidden)) or "none"


def of_checkpoint(resumed: Resumed) -> RecordedOptions | None:
    """Return the options of the run that :func:`run_of` finds, or else the store's, or None if they are unknown."""
    if (found := run_of(resumed, folder.home())) is not None:
        return of_folder(*found)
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
    for run in run_folders(path):
        with suppress(ConfigurationError):
            yield run, folder.read_description(run)


def _summary(path: Path) -> Mapping[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((path / SUMMARY).read_bytes()))
    return {}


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
