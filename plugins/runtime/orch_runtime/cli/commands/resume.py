"""The `orch resume` subcommand, which continues a job with the command line that its folder records."""

import os
import shlex
import time
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobFile
from orch_runtime.agent import folder
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import option_table, required_plugins
from orch_runtime.frontend.options.command_line import split_own
from orch_runtime.frontend.options.option_layer import OptionLayer
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.output import job_outcome, resume_command
from orch_runtime.frontend.resume import find_checkpoints, missing_marks

POLL_S = 0.1


class _ResumeCommand(click.Command):
    """A command that points to `orch run --resume` if it is given one of that command's options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name not in FLAGS:
                raise
            remedy = f"add {error.option_name} to the `orch run` command that `orch resume --dry-run` prints"
            raise click.UsageError(f"`orch resume` changes no option: {remedy}", ctx) from error


@click.command("resume", cls=_ResumeCommand)
@click.argument("name", metavar="[JOB]", required=False)
@click.option("--job", metavar="NAME", help="The same as JOB.")
@click.option("--dry-run", is_flag=True, help="Print the command instead of running it.")
@click.pass_context
def command(ctx: click.Context, name: str | None, job: str | None, dry_run: bool) -> object:
    """Continue JOB, or the newest job, with its script, arguments and options.

    To change any of them, use `orch run --resume`. Variables such as ORCH_GUARD replace their options here, too. The
    exit code is that of `orch run`.
    """
    if name and job and name != job:
        raise click.UsageError(f"{name} and --job {job} name two jobs: give one of them")
    path = _find(name or job)
    _await_end(path)
    with required_plugins.reporting_all_missing(option_table.parse(folder.read_description(path).again[1:])):
        missing_marks.write(path.parent, None, path.name, "")
        described = resume_command.continued(path)
    words = ("attach", "--job", path.name) if folder.is_unattended(path) else resume_command.words_of(described)
    words = _with_variables(words)
    shown = shlex.join(["orch", *resume_command.without_secrets(described, words)])
    if dry_run:
        click.echo(shown)
        return 0
    _enter_directory(described, path)
    print_notice(shown)
    if words[0] == "run" and "--config" not in words[: len(words) - len(described.spec.args)]:
        words = ("run", "--config", "off", *words[1:])  # a file may have appeared since the job began
    return ctx.find_root().command.main([*words], prog_name="orch", standalone_mode=False, obj=words)


def _find(name: str | None) -> Path:
    root = folder.home()
    originals = (folder.job_of(path) for path in folder.newest_first(root) if not find_checkpoints.is_copy(path))
    path = folder.find(root, name or next(originals, None), living=False)
    return folder.coordinator_of(path) or path


def _with_variables(words: tuple[str, ...]) -> tuple[str, ...]:
    """Return a job's recorded command line, with options overridden by the current environment variables.

    The recorded values must be replaced, because flags would otherwise take precedence over the variables.
    """
    if words[0] != "run":
        return words
    orch_args = split_own(words[1:])
    variables = option_table.of_environment(os.environ)
    recorded = option_table.parse(orch_args)
    names = [str(FLAGS[flag].variable) for flag in variables if variables[flag] != recorded.get(flag)]
    if not names:
        return words
    print_notice(f"the environment comes before the job's own options: {', '.join(names)}")
    kept = OptionLayer(variables).fill_in(recorded)
    new = option_table.as_words({flag: values for flag, values in variables.items() if flag in recorded})
    return ("run", *option_table.as_words(kept), *new, *words[1 + len(orch_args) :])


def _await_end(path: Path) -> None:
    """Wait until a job that is stopping has ended, so that it can be resumed.

    This is needed because `orch stop` returns at once. Raises ConfigurationError if the job is running and was not
    asked to stop.
    """
    if not folder.is_living(path):
        return
    if not _is_stopping(path):
        raise ConfigurationError(f"job {folder.job_of(path)} is running: there is nothing to resume")
    print_notice(f"waiting for job {folder.job_of(path)} to stop")
    while folder.is_living(path):
        time.sleep(POLL_S)


def _is_stopping(path: Path) -> bool:
    if folder.coordinator_of(path) is None:
        return job_outcome.was_asked_to_stop(path)
    job = folder.read_description(path)
    agents = folder.agent_folders(path.parent, job.job)  # a coordinator writes no events
    return any(job_outcome.was_asked_to_stop(agent, since=job.started_at) for agent in agents)


def _enter_directory(job: JobFile, path: Path) -> None:
    """Change to the directory in which the job originally ran, but only if ORCH_HOME is set.

    ORCH_HOME names a central place for job folders, so the user may be resuming from any directory. Without it, the job
    was found under the current directory. That directory is then the right one, even if the project was moved or copied
    after the job ran.
    """
    if not os.environ.get("ORCH_HOME") or not job.directory:
        return
    os.environ["ORCH_HOME"] = str(path.parent)  # it may be relative
    try:
        os.chdir(job.directory)
    except OSError as error:
        words = shlex.join(["orch", *resume_command.without_secrets(job, resume_command.words_of(job))])
        raise ConfigurationError(
            f"job {path.name} ran in {job.directory} ({error.strerror}): go to its script's directory, and run {words}"
        ) from error
    os.environ["PWD"] = job.directory
