"""The output of `orch stacks`: processes grouped by their stacks, as a JSON document and as text."""

import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile, groupby

from orch_core.contracts.ids import WorkerId, process_name, worker_order
from orch_runtime.history.wording import listed
from orch_runtime.local import stack_frames
from orch_runtime.messages.stacks import Frame, MissingStackReason, ProcessStacks

NAMES_SHOWN = 8
REASONS = {
    MissingStackReason.FROZEN: "frozen by SIGSTOP, a debugger or a cgroup",
    MissingStackReason.EXITED: "exited",
    MissingStackReason.NOT_READY: "still starting, or not a Python script that orch has loaded",
    MissingStackReason.NO_ANSWER: f"no answer within {stack_frames.ANSWER_S:.0f} s; try again",
    MissingStackReason.TOO_MANY_THREADS: "more Python threads than Python can dump",
    MissingStackReason.HOST_SILENT: "no answer from the host; if it is up, run `orch stacks` there",
    MissingStackReason.NO_LEADER: "not found on this host, and without a leader no other host can be asked",
}

Stack = tuple[Frame, ...]


@dataclass(frozen=True, slots=True)
class Process:
    worker: WorkerId
    local_rank: int
    host: str
    pid: int | None


@dataclass(frozen=True, slots=True)
class Group:
    """A set of worker processes that have the same Python stack trace, which is therefore printed only once."""

    processes: list[Process]
    at: str | None  # the innermost line of the user's code
    frames: Stack  # of the script's thread, the innermost call last
    threads: tuple[Stack, ...]  # the other threads, if they were requested


@dataclass(frozen=True, slots=True)
class UnknownGroup:
    """Processes whose stacks are unknown for the same reason."""

    processes: list[Process]
    reason: MissingStackReason
    message: str


@dataclass(frozen=True, slots=True)
class StackReport:
    """The document that `orch stacks --json` prints."""

    job: str
    has_leader: bool
    groups: list[Group]
    unknown: list[UnknownGroup]
    version: int = 1


def build(job: str, found: Iterable[tuple[str, ProcessStacks]], *, has_leader: bool, all_threads: bool) -> StackReport:
    """Build the report of `orch stacks` by grouping processes with identical stack traces.

    `found` has a (host name, stacks) pair for each process.
    """
    groups: dict[object, Group] = {}
    unknown: dict[MissingStackReason, UnknownGroup] = {}
    for host, stacks in sorted(found, key=lambda pair: (worker_order(pair[1].worker), pair[1].local_rank)):
        process = Process(stacks.worker, stacks.local_rank, host, stacks.pid)
        if (why := stacks.unknown) is not None:
            unknown.setdefault(why, UnknownGroup([], why, REASONS[why])).processes.append(process)
            continue
        script = _without_startup(stacks.threads[0][::-1])
        others = sorted((stack[::-1] for stack in stacks.threads[1:] if all_threads and stack), key=_key)
        group = Group([], stack_frames.location(stacks.threads[0]) or None, script, tuple(others))
        groups.setdefault(tuple(map(_key, (script, *others))), group).processes.append(process)
    ordered = sorted(groups.values(), key=lambda g: (len(g.processes), stack_frames.waits_for_others(g.frames[::-1])))
    return StackReport(job, has_leader, ordered, [*unknown.values()])


def render(report: StackReport, *, everything: bool) -> str:
    """Format the workers' grouped stack traces as text.

    Unless `everything` is set, long lists of workers are shortened and orch's own frames are collapsed.
    """
    known, unknown = (sum(len(group.processes) for group in part) for part in (report.groups, report.unknown))
    lines = [f"job {report.job}: stacks of {known} of {known + unknown} known processes, most recent call last"]
    if not report.has_leader:
        lines.append("No leader answers, so workers on other hosts may be missing: run `orch stacks` there.")
    for group in report.groups:
        place = f"at {group.at}" if group.at else "outside the script"
        lines += ["", f"{_subject(group.processes, everything)}: {place}", *_calls(group.frames, everything)]
        for stack, equal in groupby(group.threads):
            count = len([*equal])
            lines += ["  another thread:" if count == 1 else f"  {count} other threads:", *_calls(stack, everything)]
    for missing in report.unknown:
        lines += ["", f"{_subject(missing.processes, everything)}: unknown ({missing.message})"]
    return "\n".join(lines)


def _without_startup(stack: Stack) -> Stack:
    """Remove the outermost stack frames, in which Python and orch start the user's script.

    These frames differ between forked workers and others, and would keep equal stacks from being grouped.
    """
    return tuple(dropwhile(lambda frame: frame.owner in ("orch", "python"), stack)) or stack


def _key(stack: Stack) -> tuple[tuple[str, int, str], ...]:
    """Return the key by which stacks are grouped. It omits directories, which may differ between hosts."""
    return tuple((os.path.basename(frame.file), frame.line or 0, frame.function) for frame in stack)


def _subject(processes: Sequence[Process], everything: bool) -> str:
    limit = len(processes) if everything else NAMES_SHOWN
    names = listed((process_name(process.worker, process.local_rank) for process in processes), limit)
    hosts = listed((process.host for process in processes if process.host), limit)
    return f"{names} on {hosts}" if hosts else names


def _calls(stack: Stack, everything: bool) -> Iterator[str]:
    for is_folded, run in groupby(stack, key=lambda frame: frame.owner == "orch" and not everything):
        if is_folded:
            last = [*run][-1]
            yield f"    (orch: {os.path.basename(last.file)}:{last.line or '?'} in {last.function})"
        else:
            yield from (f"    {f.file.rpartition('/site-packages/')[2]}:{f.line or '?'} in {f.function}" for f in run)
