"""The `orch update` subcommand, which restarts a running job's workers with edited code or new script arguments.

The leader carries out the update (`protocol/leader/code_updates.py`), so it does not depend on this process. The exit
code is 0 (the job runs the new code), 1 (it keeps the old one), 2 (refused) or 130 (cancelled with Ctrl-C).
"""

import asyncio
import contextlib
import json
import math
import secrets
import shlex
import time
import warnings
from collections import Counter
from pathlib import Path

import click

from orch_core.contracts import codec
from orch_core.contracts.code_update import UpdateStage
from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable
from orch_core.contracts.job import CodeVersion, JobFile
from orch_runtime.agent import folder
from orch_runtime.cli.job_client import Inspect, inspect, running, send_command
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import job_option
from orch_runtime.local import code_versions, known_secrets
from orch_runtime.local.code_archive import CodeArchive
from orch_runtime.status_types import StatusJson, UpdateJson

TIMEOUT_S = 900.0
INTERRUPTED = 130
REPEATED_COMMAND = "this job was started with --auto-resume: change the arguments in the command that restarts it, too"
POLL_S = 0.2
REMIND_S = 10.0
LEADERLESS_S = 60.0  # coordinators may move or restart meanwhile


class Update(click.Command):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the options of `orch update`, treating everything after `--` as the script's new arguments.

        Those arguments become the parameter `script_args`, which is None if there is no `--`.
        """
        at = args.index("--") if "--" in args else len(args)
        try:
            rest = super().parse_args(ctx, args[:at])
        except click.UsageError as error:
            if isinstance(error, click.BadParameter):
                raise
            hint = "the script's new arguments go after --, as in `orch update -- --lr 0.01`"
            raise click.UsageError(f"{error.format_message().rstrip('.')}: {hint}", ctx) from error
        ctx.params["script_args"] = tuple(args[at + 1 :]) if at < len(args) else None
        return rest


@click.command("update", cls=Update, options_metavar="[OPTIONS] [-- SCRIPT_ARGS...]")
@job_option
@click.option(
    "--timeout",
    "timeout_s",
    metavar="SECONDS",
    type=float,
    default=TIMEOUT_S,
    help=f"The time allowed for the checkpoint, and again for the new code's first step. Default: {TIMEOUT_S:g}.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the outcome as JSON.")
def command(job: str | None, timeout_s: float, script_args: tuple[str, ...] | None, *, as_json: bool) -> None:
    """Move a running job to the present code, without giving up its hosts.

    The job writes a checkpoint, and all workers restart from it at once, as after `orch stop` and --resume. Words after
    -- replace all of the script's arguments. If the new code fails before it has completed a step, the job continues
    with the old code, and this command shows the error and exits with code 1. Ctrl-C cancels the update.
    """
    if not 0 < timeout_s < math.inf:
        raise ConfigurationError(f"--timeout is {timeout_s:g}: give a number of seconds above 0")
    path = folder.submitting_folder(running(job))
    if script_args is not None:
        script_args = _concealed(script_args, folder.read_description(path).spec.secrets)
    code = _prepare(path, script_args)
    request = {"id": secrets.token_hex(8), "code": codec.encode(code).decode(), "timeout_s": repr(timeout_s)}
    if script_args is not None:
        request["args"] = codec.encode(script_args).decode()
    failure_code = 1
    try:
        send_command(path, "update", request)
        outcome = await_outcome(path, request["id"])
    except KeyboardInterrupt:
        print_notice("cancelling the update")
        send_command(path, "update", {"id": request["id"], "cancel": "yes"})
        outcome = await_outcome(path, request["id"])
        failure_code = INTERRUPTED
    _report(folder.job_of(path), outcome, as_json=as_json)
    if outcome["stage"] != UpdateStage.DONE:
        raise click.exceptions.Exit(failure_code)


def _concealed(script_args: tuple[str, ...], of_job: tuple[str, ...]) -> tuple[str, ...]:
    """Return the script's new arguments with references to the job's secrets, whose names are `of_job`.

    Raises ConfigurationError for any other secret, because the running agents do not have it.
    """
    from orch_runtime.frontend.options import typed_secrets

    known_secrets.declare(of_job)
    concealed = typed_secrets.conceal(script_args)
    names = {match["name"] for word in concealed for match in known_secrets.REFERENCE.finditer(word)}
    if new := sorted(names - {*of_job}):
        raise ConfigurationError(
            f"the arguments hold a secret ({', '.join(new)}) that the running job does not have: stop the job, and "
            f"give them to `orch run --resume`"
        )
    return concealed


def _prepare(path: Path, script_args: tuple[str, ...] | None) -> CodeVersion:
    """Take a snapshot of the user's source files, check their syntax, and upload them to the running job.

    Prints what has changed, and returns the snapshot's version. Raises ConfigurationError.
    """
    from orch_runtime.frontend.options import wrapped_commands
    from orch_runtime.frontend.resume.find_checkpoints import last_arguments
    from orch_runtime.protocol.leader.code_updates import why_never
    from orch_runtime.rpc.folder_transfer import upload_code

    job = folder.read_description(path)
    if why := why_never(job.spec):
        why += "; it runs with --pin none" if job.spec.pin == "none" else ""
        raise ConfigurationError(why)
    running_code = inspect(path).get("code")
    assert running_code is not None  # `why_never` refuses a job without stored code
    old = running_code["digest"]
    job = folder.read_description(path)  # `inspect` may have found coordinators that have moved
    args = last_arguments(path, job) if script_args is None else script_args
    if job.spec.wrapper is not None:
        with contextlib.chdir(job.directory):
            wrapped_commands.check_unchanged(job.spec, args)
    archive = code_versions.archive_path(path, old)
    packages = CodeArchive.read(archive).packages if archive.exists() else ()  # this shell may lack the PYTHONPATH
    code, messages = code_versions.store(path, job.spec, job.directory, packages)
    check_syntax(path, job, old, code.digest)
    if code.digest == old:
        messages.append("the code is unchanged; the workers restart all the same, and read other files again")
    elif differences := code_versions.differences(path, old, code.digest):
        messages.append(differences)
    if programs := code_versions.history(path):
        messages += code_versions.edited_setup_files(path, programs[-1].code)
    if script_args is not None:
        messages.append(f"the script's arguments are now: {shlex.join(script_args) or 'none'}")
        messages += [REPEATED_COMMAND] if job.spec.auto_resume or job.spec.is_repeated else []
    for message in messages:
        print_notice(message)
    asyncio.run(upload_code(job, path, code.digest))
    return code


def check_syntax(path: Path, job: JobFile, old: str, new: str) -> None:
    """Raise ConfigurationError if a source file that the user has edited or added has a syntax error.

    `old` and `new` are the hashes that identify two archives of the job's source code: the running version and its
    replacement. Only files that differ between them are checked, because a project may contain broken files that the
    job never imports.
    """
    before = code_versions.archive_path(path, old)
    known = CodeArchive.read(before).files if before.exists() else {}
    project = code_versions.project_folder(job.spec, job.directory)
    for name, source in sorted(CodeArchive.read(code_versions.archive_path(path, new)).files.items()):
        if source == known.get(name):
            continue
        try:
            with warnings.catch_warnings(action="ignore"):
                compile(source, name, "exec", dont_inherit=True)
        except (SyntaxError, ValueError) as error:
            line = getattr(error, "lineno", None)
            why = getattr(error, "msg", error)
            raise ConfigurationError(
                f"{project / name}{f':{line}' if line else ''} has a syntax error ({why}): correct it, and update "
                f"again; the job has not been touched"
            ) from error


def await_outcome(path: Path, update_id: str) -> UpdateJson:
    """Wait until a code update (`orch update`) has succeeded or failed, and print its progress.

    `path` is the job's folder. Returns the outcome in the form of the "update" field of `orch status --json`. Raises
    Unreachable if the job has no leader for too long. Raises OrchError if neither the leader nor the job's files have
    the outcome.
    """
    from orch_runtime.rpc.client import Inspector

    began = leader_seen_at = printed_at = time.monotonic()
    stage = None
    with Inspector() as inspector:
        while True:
            now = time.monotonic()
            status = _status(path, inspector.inspect_at)
            update = None if status is None else status.get("update")
            if update is not None and update["id"] == update_id and not UpdateStage(update["stage"]).is_open:
                return update
            if status is None and not folder.may_run(path):
                return _logged_outcome(path, update_id)
            if status is not None and not status["stale"]:
                if update is None or update["id"] != update_id:
                    return _logged_outcome(path, update_id)
                leader_seen_at = now
                if update["stage"] != stage:
                    stage = update["stage"]
                    printed_at = now
                    print_notice(_stage_text(update))
                elif now - printed_at >= REMIND_S:
                    printed_at = now
                    print_notice(f"after {now - began:.0f} s: {_activities(status)}")
            if now - leader_seen_at >= LEADERLESS_S:
                raise Unreachable("the job has no leader; the update continues when it has one: see `orch status`")
            time.sleep(POLL_S)


def _status(path: Path, ask: Inspect) -> StatusJson | None:
    try:
        return inspect(path, ask)
    except Unreachable:
        return None


def _stage_text(update: UpdateJson) -> str:
    if update["stage"] == UpdateStage.SAVING:
        return "waiting for a checkpoint, at the next point from which the job can resume"
    return f"all workers restart from the checkpoint of step {update['step']}; waiting for the new code's first step"


def _activities(status: StatusJson) -> str:
    """Return a line with the workers' three most common activities and their counts, such as "4 x training"."""
    counts = Counter(row["doing"] or "training" for row in status["workers"] if row["state"] != "gone")
    return (
        "; ".join(f"{count} x {activity}" for activity, count in counts.most_common(3)) or "no worker has started yet"
    )


def _logged_outcome(path: Path, update_id: str) -> UpdateJson:
    """Read the result of a code update (`orch update`) from an ended job's summary file. Raises OrchError."""
    try:
        update: UpdateJson | None = json.loads((path / "summary.json").read_bytes()).get("update")
    except OSError, ValueError:
        update = None
    if update is None or update["id"] != update_id or UpdateStage(update["stage"]).is_open:
        raise OrchError("the job has no record of this update's outcome: `orch status` shows which code it has run")
    return update


def _report(job: str, outcome: UpdateJson, *, as_json: bool) -> None:
    if outcome["stage"] != UpdateStage.DONE:
        if outcome["traceback"]:
            click.echo(outcome["traceback"].rstrip(), err=True)
        print_notice(f"job {job} keeps its old code, because the update has failed: {outcome['error']}")
    elif not as_json:
        click.echo(f"job {job} runs code {outcome['code']['digest'][:12]} from step {outcome['step']} on")
    if as_json:
        click.echo(json.dumps({"version": 1, "job": job, **outcome}, indent=2))
