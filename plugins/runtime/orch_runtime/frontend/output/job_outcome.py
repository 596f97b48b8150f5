"""The outcome of an ended job: why it ended, at which step, what was saved, and which command resumes it.

A job normally writes a summary file when it ends. If all its processes were killed, that file is missing. The outcome
is then reconstructed from the event log, the checkpoints, and the files in which workers record what they are doing.
"""

import json
import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from orch_core.contracts import codec
from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.cluster_state import Event
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobFile, JobSpec, JobStatus
from orch_core.contracts.observer import JobEnded
from orch_core.contracts.summary import Summary
from orch_runtime.agent import folder
from orch_runtime.agent.previous_runs import EVENTS, OUTCOME, SUMMARY, run_folders
from orch_runtime.checkpoints import local_copies, manifests
from orch_runtime.frontend.options.secret_values import SECRET, has_sensitive_option
from orch_runtime.frontend.output import final_state, resume_command
from orch_runtime.frontend.resume import checkpoint_choice, find_checkpoints
from orch_runtime.history.event_files import MergedEvents
from orch_runtime.history.run import KILLED
from orch_runtime.history.wording import lasted
from orch_runtime.local.crash_note import last_step
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.checkpoint.names import run_id

LEFT = "left"  # only this host has left the job
AGENT = "agent"
COORDINATOR = "coordinator"
LAUNCHER = "launcher"
UNREADABLE = "no worker can read a checkpoint"  # in the leader's message, see `views`
# Files that a running job writes. The latest modification time among them counts as the job's end.
TRACES = ("notes/*", "logs/*", EVENTS, "agent.log", "coordinator.log", SUMMARY)

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Saved:
    """The checkpoint from which an ended job would resume."""

    name: str
    step: int | None
    earlier: bool = False  # written by an earlier run, and this run did not resume from it
    planned: int | None = None  # total number of steps planned
    caveat: str = ""  # says that the checkpoint has lost frozen weights


@dataclass(frozen=True, slots=True)
class End:
    """A record of how a job ended on this host and how to resume it. `orch status --json` prints it as `end`."""

    how: str  # KILLED, LEFT, or a JobStatus
    why: str  # the reason, or "" if `how` needs no explanation
    step: int | None  # global steps completed
    at: float  # Unix time, seconds
    checkpoint: Saved | None
    command: str  # the command that resumes the job, or "" if it finished
    part: str = ""  # in a multi-host job, the folder's owner: "agent", "coordinator" or "launcher"
    mode: str = ""  # see `JobSpec.mode`
    by_guard: bool = False  # the guard has stopped the job, and `command` has any options that get past that
    short_command: str = ""  # `orch resume NAME` if that does the same as `command`, and otherwise ""
    upload_command: str = ""  # set while the final checkpoint is only in the job's folder, and not in the job's store
    export_command: str = ""  # writes the weights of a stopped job, whose script has not reached its own final save

    def json(self) -> dict[str, Any]:
        return asdict(self)

    def words(self) -> list[str]:
        """Return the lines that show the user what was saved and which commands to run next."""
        upload = [f"to upload the final checkpoint: {self.upload_command}"] if self.upload_command else []
        export = [f"to get the weights: {self.export_command}"] if self.export_command else []
        return [*self._about_resuming(), *export, *upload]

    def _about_resuming(self) -> list[str]:
        if self.how == JobStatus.FINISHED:
            return []
        if self.how == KILLED and self.part == LAUNCHER:
            return [f"to continue: {self.command}"]
        if self.how == LEFT or (self.how == KILLED and self.part):
            return [f"to take part again: {self.command}"]
        script_saves = traits_of(self.mode).script_saves
        if script_saves and self.checkpoint is None:
            return [f"to start the script again, which resumes if it loads its own checkpoint: {self.command}"]
        saved = "nothing is saved"
        way = "to begin anew"
        if self.checkpoint is not None:
            whose = ", by an earlier run of this job" if self.checkpoint.earlier else ""
            saved = f"saved: step {self.checkpoint.step}{whose}"
            way = "to continue"
            if self.by_guard:
                saved += f", in the last good checkpoint {self.checkpoint.name}"
            if self.checkpoint.caveat:
                saved += f"; {self.checkpoint.caveat}"
        if self.part and not script_saves:  # another host may have newer checkpoints
            only_joins = self.part == AGENT and not self.short_command
            way = "to continue, once its coordinators run with --resume" if only_joins else "to continue"
        return [
            *([saved] if self.checkpoint is not None or not self.part else []),
            f"{way}: {self.short_command or self.command}",
        ]


def read(path: Path, summary: Mapping[str, Any] | None = None) -> End:
    """Return the outcome of the ended job in the folder `path`, with its checkpoint and resume command.

    `summary` is read from the folder if it is not given. Raises ConfigurationError.
    """
    described = folder.read_description(path)
    summary = read_summary(path) if summary is None else summary
    ended = outcome(path, summary)
    failure = (summary or {}).get("failure") or {}
    by_guard = failure.get("kind") == "guard"
    remedy = failure.get("remedy", ())
    has_failed = ended.how == JobStatus.FAILED
    saved = None if ended.how == LEFT else _saved(path, described, summary or {}, how=ended.how, good=by_guard)
    resumes = saved is not None or (bool(ended.part) and ended.how != LEFT)
    current = resume_command.updated(described, path)
    if saved is not None and saved.earlier and not ended.part and not remedy:
        with suppress(ConfigurationError):  # the resume then names the other arguments
            current = resume_command.continued(path)
    keeps = not (has_failed and current.observers) or saved is None or _observers_of(path, saved) == current.observers
    command = (
        ""
        if ended.how == JobStatus.FINISHED
        else resume_command.typed(current, resumes=resumes, more=remedy, keeps_secrets=keeps)
    )
    if ended.how == KILLED and described.on:
        command = resume_command.attaching(described)
    elif command and ended.how not in (LEFT, KILLED) and _is_worker_beside_coordinator(path, ended):
        command = resume_command.by_name(described)  # the recorded `orch worker` can only join a job
        ended = replace(ended, short_command=command)
    elif command and resumes and keeps and not remedy and _is_short_command_equivalent(path, current, saved):
        ended = replace(ended, short_command=resume_command.short(current, path.name))
    final = str((summary or {}).get("final_checkpoint", ""))
    if local_copies.is_copy(final) and Path(final, manifests.MANIFEST).exists():
        ended = replace(ended, upload_command=final_state.upload_command(final, described))
    is_stopped = ended.how in (JobStatus.STOPPED, JobStatus.INTERRUPTED)
    if is_stopped and saved is not None and not traits_of(ended.mode).script_saves:
        ended = replace(ended, export_command=resume_command.exporting(described, saved.step))
    return replace(ended, checkpoint=saved, command=command, by_guard=by_guard)


def outcome(path: Path, summary: Mapping[str, Any] | None = None) -> End:
    """Return how the job in the folder `path` ended, without the checkpoint and resume command.

    Unlike `read`, this does not access the checkpoint store.
    """
    described = folder.read_description(path)
    summary = read_summary(path) if summary is None else summary
    how, why = _why(described, summary, path)
    noted = [int(last) for note in path.glob("notes/*") if (last := last_step(note)) is not None]
    step = max(noted, default=None) if summary is None else int(summary.get("steps", 0))
    part = "" if "@" not in path.name else AGENT if described.agent_pid else COORDINATOR
    if described.on and step != 0 and (summary is None or _may_be_saved_elsewhere(described.spec)):
        part = LAUNCHER
    written = [file.stat().st_mtime for pattern in TRACES for file in path.glob(pattern)]
    return End(how, why, step, max(written, default=described.started_at), None, "", part, described.spec.mode)


def _may_be_saved_elsewhere(spec: JobSpec) -> bool:
    """Return whether an ended remote job (`--on`) may have checkpoints that the host which submitted it cannot see."""
    if spec.cluster is None or scheme_of(spec.checkpoint) or traits_of(spec.mode).script_saves:
        return True
    return spec.cluster.lasting_folders != ()


def describe(path: Path) -> list[str]:
    """Return lines that describe an ended job's outcome and how to resume it, for `orch logs` and `orch dashboard`."""
    end = read(path)
    step = "" if end.step is None else f", step {end.step}"
    return [f"job {folder.job_of(path)}: {end.how}{step}", *because(end), *end.words()]


def describe_end(path: Path, job: JobFile, summary: Summary) -> JobEnded:
    """Build the event that tells notification plugins that the job in the folder `path` has ended.

    The event normally includes the command that resumes the job. But an agent on a remote host does not know that
    command. And a command that may contain a secret must not reach external services. In both cases the event suggests
    running `orch status`, which prints the command.
    """
    status = f"orch status --job {job.job}"
    if job.again[:1] == ("agent",) and job.spec.cluster is not None and job.spec.cluster.backend:
        summary = final_state.with_unverified_results(summary, job)
    try:
        end = read(path, codec.to_json(summary))
    except Exception:  # whatever the folder contains, the event must be sent
        logger.exception("event=outcome-unreadable")
        return JobEnded(summary, summary.failure.message if summary.failure else "", status)
    command = end.short_command or end.command
    only_joins = job.again[:1] in (("agent",), ("worker",)) and not end.short_command
    is_usable = command and not only_joins and not SECRET.search(command.replace(" ", "="))
    return JobEnded(summary, end.why, command if is_usable and not has_sensitive_option(command) else status)


def because(end: End) -> list[str]:
    """Return a line that states when and why the job ended."""
    when = time.strftime("%d %b %H:%M", time.localtime(end.at))
    return [f"it ended {lasted(time.time() - end.at)} ago ({when})" + (f": {end.why}" if end.why else "")]


def read_summary(path: Path) -> Mapping[str, Any] | None:
    """Return the job's summary as raw JSON, because an older release may have written it, or None if there is none.

    Raises ConfigurationError if the file cannot be read.
    """
    file = path / (OUTCOME if (path / OUTCOME).exists() else SUMMARY)
    try:
        found = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{file} cannot be read: {error}") from error
    return found if isinstance(found, dict) else None


def _is_worker_beside_coordinator(path: Path, ended: End) -> bool:
    """Return whether `path` is the folder of an `orch worker` whose only coordinator `orch resume` can start."""
    return ended.part == AGENT and folder.coordinator_of(path) is not None


def _is_short_command_equivalent(path: Path, job: JobFile, saved: Saved | None) -> bool:
    """Return whether `orch resume` is certain to use the options and script arguments of the latest run, `job`.

    `saved` is the checkpoint to resume from. If an older run wrote it, `orch resume` may use that run's settings.
    """
    if saved is None or job.on:
        return bool(job.on)
    if not saved.earlier and saved.name not in job.spec.resume:  # the latest run has written the checkpoint
        return True
    if not scheme_of(job.spec.checkpoint):  # a remote store could keep the user waiting
        with suppress(OrchError, OSError):
            return resume_command.continued(path).again == job.again
    return False


def _observers_of(path: Path, saved: Saved) -> str:
    """Return the serialized notification settings of the run that wrote the checkpoint `saved`, or "" if unknown.

    A job that resumes from this checkpoint inherits them, even if a failed run has used other settings since.
    """
    for run in run_folders(path):
        with suppress(ConfigurationError):
            if run_id((job := folder.read_description(run)).started_at) == manifests.run_of(saved.name):
                return job.observers
    return ""


def was_asked_to_stop(path: Path, since: float = 0.0) -> bool:
    """Return whether the events of the job in the folder `path` show a request to stop after the Unix time `since`."""
    return any(event.kind == EventKind.STOP and event.at >= since for event in read_events(path))


def read_events(path: Path) -> list[Event]:
    """Return the events of the newest run in the job folder `path`, oldest first."""
    (events := MergedEvents()).read(path / EVENTS)
    return events.in_order()


def _why(described: JobFile, summary: Mapping[str, Any] | None, path: Path) -> tuple[str, str]:
    if summary is None and described.on:
        return KILLED, f"no coordinator answers, but its workers may train on ({described.on})"
    if summary is None and not described.agent_pid:
        return LEFT, "this coordinator ended before the job did"
    if summary is None:
        why = f"its agent (pid {described.agent_pid}) has ended without a summary: it was killed, or the host went down"
        return KILLED, why
    if summary.get("left") and described.spec.is_short_form:
        return LEFT, "this `orch worker` has left the job, which continues if it has other workers"
    if summary.get("left"):
        return LEFT, "this host has left the job, which continues if other hosts can run its workers"
    match how := str(summary.get("status", JobStatus.FAILED)):
        case JobStatus.FAILED:
            return how, _failure(summary, path)
        case JobStatus.STOPPED:
            return how, "by orch stop"
        case JobStatus.INTERRUPTED:
            return how, "by Ctrl-C or a signal"
    return how, ""


def _failure(summary: Mapping[str, Any], path: Path) -> str:
    """Return a failed job's error message from its summary, or from its events if the summary is an older format."""
    failure = summary.get("failure")
    if isinstance(failure, dict):
        return f"{failure.get('worker')}: {failure.get('message')}"
    return next((event.text for event in read_events(path) if event.kind == EventKind.FAILED), "")


def _reported_checkpoints(path: Path, spec: JobSpec) -> list[str]:
    """Return the names of the checkpoints that a run has inherited or has reported in its event log, oldest first.

    Checkpoints that may be corrupt, because the workers' states were later found to differ, are left out. So are those
    that the workers have passed over when they began at an earlier step.
    """
    names = [*spec.resume]
    view_steps = {}
    for event in read_events(path):
        if event.kind == EventKind.CHECKPOINT and event.checkpoint:
            names.append(event.checkpoint)
        elif event.kind == EventKind.DIFFERENCE:
            names = [name for name in names if (manifests.step_of(name) or 0) <= (event.step or 0)]
        elif event.kind == EventKind.VIEW and not traits_of(spec.mode).script_saves:
            view_steps[event.view] = event.step or 0
        elif event.kind == EventKind.FORMED and event.view in view_steps and (event.view == 1 or event.lost_steps):
            began_at = view_steps[event.view] - (event.lost_steps or 0)
            names = [name for name in names if (manifests.step_of(name) or 0) <= began_at]
    return names


def _saved(path: Path, described: JobFile, summary: Mapping[str, Any], *, how: str, good: bool = False) -> Saved | None:
    """Return the checkpoint that `--resume` would use for the job in the folder `path`, or None if there is none.

    If `good` is true, the result is also None when that checkpoint is known to have NaN or infinite weights.

    Remote storage is not queried, because it can be slow. The checkpoint's name is taken from the job's summary or
    event log instead. The same is done for scripts that save their own checkpoints, as under `orch torchrun`. But if
    no worker could read any checkpoint, only the store shows whether one is left.
    """
    reported = None
    if traits_of(described.spec.mode).script_saves or scheme_of(described.spec.checkpoint):
        final = str(summary.get("final_checkpoint", "")).rpartition("/")[2]
        names = [final] if final else _reported_checkpoints(path, described.spec)[-1:]
        reported = Saved(names[0], manifests.step_of(names[0])) if names else None
        if not (how == JobStatus.FAILED and UNREADABLE in _failure(summary, path)):
            return reported
    try:
        stored = next(
            (location for location in find_checkpoints.of_folder(path) if location.runs.next or location.is_broken),
            None,
        )
        if stored is None or (resumed := stored.resumed()) is None:
            return None
        name = resumed.names[-1]
        caveat = checkpoint_choice.frozen_loss(stored.store, stored.runs.entries[name])
    except OrchError, OSError:
        return reported  # the plugin, the disk or the bucket is unavailable
    if good and stored.runs.entries[name].spoilt:
        return None
    run = run_id(described.started_at)
    is_ours = manifests.run_of(name) == run or name in described.spec.resume
    if resumed.has_finished and not (is_ours and how != JobStatus.FINISHED):  # else the script's end may be missing
        return None
    planned = manifests.planned(stored.runs.next.manifest) if stored.runs.next is not None else None
    return Saved(name, resumed.step, not is_ours, planned, caveat)
