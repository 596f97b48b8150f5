"""Construction of the commands that resume a job or show it again, from the command line that started it."""

import os
import shlex
import shutil
import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile
from orch_runtime.agent import scaled_workers
from orch_runtime.agent.folder import job_of, read_description
from orch_runtime.checkpoints import manifests
from orch_runtime.frontend.options import option_table, recorded_options, typed_secrets
from orch_runtime.frontend.options.command_line import script_words, split_own, value_of
from orch_runtime.frontend.options.flag_lists import ways_to_resume
from orch_runtime.frontend.options.job_variables import MAY_HOLD_SECRETS
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.secret_values import hide_secrets
from orch_runtime.frontend.resume import find_checkpoints
from orch_runtime.local import code_versions
from orch_runtime.mode_traits import traits_of

RESUME = "--resume"


def resumed(subcommand: str, options: RunOptions, job: str) -> tuple[str, ...]:
    """Build the arguments of an `orch` command that will later resume the job that is being started with `options`.

    The arguments name the job with `--job`, because the user may start other jobs of the same script in the meantime.
    Options from a configuration file become explicit arguments, because the file may be changed or deleted.
    """
    spec = options.asked
    if traits_of(spec.mode).script_saves:  # the script finds its own checkpoint
        typed = as_typed()
        args_start = len(typed) - len(spec.args)
        return (*_concealed(typed[:args_start]), *typed_secrets.conceal(typed[args_start:]))
    script = script_words(spec.script, spec.args, module=spec.module, wrapper=spec.wrapper)
    orch_args = tuple(_without(_concealed((*options.implied, *options.typed)), [*ways_to_resume(), "--job"]))
    if options.has_config:
        orch_args = ("--config", "off", *_without(orch_args, ["--config", "--profile"]))
    return (subcommand, RESUME, "--job", job, *orch_args, *script)


def as_typed() -> tuple[str, ...]:
    """Return the arguments of the running `orch` command.

    An `orch agent` or `orch worker` that is started again with the same arguments rejoins its job.
    """
    return tuple(click.get_current_context().find_root().obj or ())


def words_of(job: JobFile) -> tuple[str, ...]:
    """Return the arguments of the `orch` command that resumes a job.

    For a job from an early release, which did not store them, they are rebuilt from the job's name and script.
    """
    spec = job.spec
    return job.again or ("run", RESUME, "--job", spec.name, *script_words(spec.script, spec.args, module=spec.module))


def continued(path: Path) -> JobFile:
    """Return the settings with which the job in the folder `path` would be resumed.

    If the job has run several times, the settings come from the run whose checkpoint would be loaded. A later run may
    have been started with wrong options by mistake. Changes made with `orch scale` and `orch update` are included.

    Raises ConfigurationError. Errors from reading the checkpoints propagate.
    """
    latest = read_description(path)
    is_local = words_of(latest)[0] == "run" and not latest.on
    found = find_checkpoints.first(find_checkpoints.of_folder(path)) if is_local else None
    run = found and recorded_options.run_of(found, path.parent)
    if found and not run and found.args not in ("", manifests.digest(latest.spec.args)):
        raise ConfigurationError(
            f"the arguments of the run that has written {found.names[-1]} are not recorded here: give them to "
            f"`orch run --resume --job {path.name} SCRIPT`"
        )
    run_folder, job = run or (path, latest)
    return updated(job, path, run_folder)


def typed(job: JobFile, *, resumes: bool = True, more: Sequence[str] = (), keeps_secrets: bool = True) -> str:
    """Return a shell command that resumes a job, for the user to copy.

    If `resumes` is false, the command lacks `--resume`. `more` lists extra arguments for `orch run`, which override the
    job's own options.

    Secret values are never shown. If `keeps_secrets` is true, the resumed job will inherit its secret options, so they
    are omitted. Otherwise they appear with "..." as their value.
    """
    words = words_of(job)
    if more and words[0] == "run":
        orch_args = split_own(words[1:])
        words = (words[0], *orch_args, *more, *words[1 + len(orch_args) :])
    if not resumes:
        words = tuple(word for at, word in enumerate(words) if (at, word) != (1, RESUME))
    printable = without_secrets(job, words, are_kept=keeps_secrets)
    is_repeatable = words[0] == job.spec.mode and (job.spec.cluster is None or job.on)  # it is the job's only command
    return by_name(job) if printable != words and is_repeatable else _shell_command(job, printable)


def short(job: JobFile, name: str) -> str:
    """Return the shell command `orch resume NAME`, or "" if it would act differently from `orch run --resume ...`.

    The two differ if an environment variable contradicts one of the job's options. `orch resume` would follow the
    variable. The longer command lists the option explicitly, which overrides the variable.
    """
    subcommand, *words = words_of(job)
    recorded = option_table.parse(words)
    variables = option_table.of_environment(os.environ)
    if subcommand != "run" or any(recorded.get(flag, values) != values for flag, values in variables.items()):
        return ""
    return _shell_command(job, ("resume", name))


def by_name(job: JobFile) -> str:
    """Return the shell command `orch resume NAME` for a job."""
    return _shell_command(job, ("resume", job.job))


def exporting(job: JobFile, step: int | None) -> str:
    """Return a shell command that writes the weights of a job's newest checkpoint, which is from `step`, to a file."""
    file = f"{job.job}.safetensors" if step is None else f"{job.job}-step-{step}.safetensors"
    return _shell_command(job, ("checkpoint", "export", "--job", job.job, file))


def dashboard_line(path: Path) -> str:
    """Return a line that tells the user how to reopen an ended job's dashboard, or "" if it had none.

    `path` is the job's folder. The command repeats the job's port, host and URL, because the user's tunnel or reverse
    proxy depends on them.
    """
    try:
        job = read_description(path)
    except ConfigurationError:
        return ""
    options = job.again[: len(job.again) - len(job.spec.args)]
    cluster = job.spec.cluster
    # With one command on each host, only the host that has created the job runs the dashboard.
    is_on_other_host = cluster is not None and not job.on and cluster.folder != str(path)
    if "--dashboard" not in options or is_on_other_host:
        return ""
    words = [program_name(), "dashboard", "--job", path.name]
    for name in ("port", "host", "url"):
        if (value := value_of(f"--dashboard-{name}", options)) and (name, value) != ("port", "0"):
            words += [f"--{name}", value]
    home = f"ORCH_HOME={shlex.quote(str(path.parent))} " if os.environ.get("ORCH_HOME") else ""
    return f"orch: to open the dashboard again: {home}{shlex.join(words)}\n"


def _shell_command(job: JobFile, words: Sequence[str]) -> str:
    """Return a shell command that runs `orch` with the arguments `words` in the job's working directory."""
    program = program_name()
    if job.directory in ("", os.getcwd()):
        return shlex.join([program, *words])
    program = os.path.abspath(program) if os.sep in program else program
    return f"cd {shlex.quote(job.directory)} && {shlex.join([program, *words])}"


def without_secrets(job: JobFile, words: Sequence[str], *, are_kept: bool = True) -> tuple[str, ...]:
    """Return the command-line arguments `words` with secret values replaced by "...", for printing.

    If `are_kept` is true, a resumed job can read its secret options from its folder. They are then removed entirely
    from an `orch run --resume` command.
    """
    args_start = len(words) - len(job.spec.args) if words[0] in ("run", job.spec.mode) else 0
    return (
        *hide_secrets(words[:args_start], drops=are_kept and tuple(words[:2]) == ("run", RESUME)),
        *words[args_start:],
    )


def updated(job: JobFile, folder: Path, run_folder: Path | None = None) -> JobFile:
    """Return the settings `job`, updated with the worker count from `orch scale` and the arguments from `orch update`.

    `folder` is the job's folder. If the settings belong to an earlier run of the job, pass the folder with that run's
    files as `run_folder`.
    """
    if job.job != job_of(folder) and words_of(job)[:3] == ("run", RESUME, "--job"):  # the folder is a copy
        job = replace(job, again=("run", RESUME, "--job", job_of(folder), *words_of(job)[4:]))
    if job.again[:1] == ("run",) and (workers := scaled_workers.read(run_folder or folder)) is not None:
        orch_args = split_own(job.again[1:])
        scaled = (*_without(orch_args, ["--workers"]), "--workers", str(workers))
        job = replace(job, again=("run", *scaled, *job.again[1 + len(orch_args) :]))
    spec = job.spec
    program = code_versions.trained(folder, job.started_at, sys.maxsize)
    if program is None or traits_of(spec.mode).script_saves:
        return job
    old, new = (
        script_words(spec.script, args, module=spec.module, wrapper=spec.wrapper)
        for args in (spec.args, program.spec.args)
    )
    again = (*job.again[: -len(old)], *new) if job.again[-len(old) :] == old else job.again
    return replace(job, again=again, spec=replace(spec, args=program.spec.args))


def attaching(job: JobFile) -> str:
    """Return the shell command that reconnects this host to an unfinished job that it submitted with `--on`.

    The command restarts the job's agent on this host.
    """
    return typed(job) if job.spec.cluster is None else f"orch attach --job {job.job}"  # earlier releases stored less


def _concealed(words: Sequence[str]) -> list[str]:
    """Return orch's own options `words` with references in place of secrets, also those from `orch.toml`."""
    return [
        typed_secrets.conceal([word], with_weak=option in MAY_HOLD_SECRETS or word.startswith(MAY_HOLD_SECRETS))[0]
        for option, word in pairwise(["", *words])
    ]


def _without(words: Sequence[str], names: Collection[str]) -> Iterator[str]:
    """Yield the command-line arguments `words`, leaving out the options in `names` and their values."""
    skipped = 0
    for word in words:
        name, equals, _ = word.partition("=")
        if skipped:
            skipped -= 1
        elif (name := name.replace("_", "-")) in names:
            skipped = 0 if equals or FLAGS[name].is_switch else 1
        else:
            yield word


def program_name() -> str:
    """Return the program name for a suggested command: `orch`, or the path by which this `orch` was invoked."""
    called = sys.argv[0]
    return called if Path(called).name == "orch" and shutil.which("orch") != called else "orch"
