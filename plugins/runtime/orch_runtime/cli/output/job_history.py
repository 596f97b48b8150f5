"""A condensed history of a job, across all the runs that have resumed it, for `orch status`.

A night of training produces hundreds of events, of which about a dozen matter. Routine events are omitted, and
consecutive events of the same kind are merged into one entry.
"""

import json
import re
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any, Final

from orch_runtime.agent import folder
from orch_runtime.agent.previous_runs import DESCRIPTION, EVENTS, PREVIOUS
from orch_runtime.checkpoints import manifests
from orch_runtime.cli.output import job_outcome
from orch_runtime.cli.output.job_outcome import KILLED, End

BEGAN, ENDED = "began", "over"  # entry kinds in addition to the event kinds
SHOWN_KINDS: Final = frozenset(
    {
        "died", "stuck", "lost", "restart", "waiting", "partition", "healed", "refused", "recalled",
        "checkpoint-failed", "checkpoint-warning", "scale", "drain", "evict", "device", "rejected", "recut",
        "updated", "update-failed",
        "excused", "host-set-aside", "host-in-service", "host-silent", "host-back", "disk-full", "disk-freed",
        "mixed-hardware", "difference", "rollback", "spike", "non-finite", "skipped",
    }
)  # fmt: skip
LIMIT = 50  # maximum number of entries; the oldest are dropped
LONGEST = 300  # characters
_KIND: Final = re.compile(r'"kind": ?"([a-z-]+)"')


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One entry in a job's history: an event, a series of similar events, or the start or end of a run."""

    at: float  # Unix time, seconds
    kind: str  # an event kind, BEGAN or ENDED
    text: str
    more: int = 0  # number of further events that were merged into this entry
    until: float | None = None  # time of the last merged event

    def json(self) -> dict[str, Any]:
        return asdict(self)

    def words(self) -> str:
        more = "" if self.until is None else f" ({self.more} more like this until {clock(self.until)})"
        return self.text + more


def read(path: Path) -> list[HistoryEntry]:
    """Return the history of the run in the folder `path` and of the runs that it resumed, without this run's end.

    Raises ConfigurationError if the job's files cannot be read.
    """
    earlier, found = _earlier(path)
    return [*found, *_run(path, earlier)][-LIMIT:]


def before(path: Path) -> list[HistoryEntry]:
    """Return the history of the earlier runs that the run in the folder `path` resumed. Raises ConfigurationError."""
    return _earlier(path)[1][-LIMIT:]


def continued(path: Path) -> Iterator[Path]:
    """Yield the folders of the earlier runs that the run in `path` resumed, newest first. Raises ConfigurationError."""
    numbers = sorted((int(one.name.partition("-")[2]) for one in path.glob(f"{PREVIOUS}-*")), reverse=True)
    run = path
    for earlier in (path / PREVIOUS, *(path / f"{PREVIOUS}-{number}" for number in numbers)):
        spec = folder.read_description(run).spec
        if not (spec.resume or spec.auto_resume) or not (earlier / DESCRIPTION).exists():
            return
        yield earlier
        run = earlier


def _earlier(path: Path) -> tuple[End | None, list[HistoryEntry]]:
    """Return how the latest of the resumed earlier runs ended, and the combined history of all of them."""
    ended: End | None = None
    found: list[HistoryEntry] = []
    for run in reversed([*continued(path)]):
        found += _run(run, ended)
        ended = job_outcome.outcome(run)
        found.append(_last(ended))
    return ended, found


def clock(at: float) -> str:
    return time.strftime("%d %b %H:%M", time.localtime(at))


def _run(path: Path, earlier: End | None) -> Iterator[HistoryEntry]:
    described = folder.read_description(path)
    yield HistoryEntry(described.started_at, BEGAN, _beginning(_begun_at(path, described.spec.resume), earlier))
    yield from _merged(_events(path))


def _begun_at(path: Path, resume: Sequence[str]) -> int | None:
    """Return the step at which a run started, or None if it is unknown.

    On several hosts only the workers know which checkpoint is newest, so the step is read from the first view event.
    """
    if (step := manifests.step_of(resume[-1]) if resume else 0) is not None:
        return step
    return next((view.get("step") for view in logged(path, {"view"})), None)


def _beginning(step: int | None, earlier: End | None) -> str:
    if step is None:
        return "was started again" if earlier is not None else "was started"
    again = (earlier.step or 0) - step if earlier is not None else 0
    lost = f", {again} step{'s' if again > 1 else ''} back" if again > 0 else ""
    return f"went on from step {step}{lost}" if step else f"training began{lost and ' anew, as nothing was saved'}"


def _last(ended: End) -> HistoryEntry:
    where = "" if ended.step is None else f" at step {ended.step}"
    if ended.how == KILLED:
        return HistoryEntry(ended.at, ENDED, f"everything was killed{where}, as by a power cut")
    return HistoryEntry(ended.at, ENDED, _short(f"{ended.how}{where}" + (f": {ended.why}" if ended.why else "")))


def _events(path: Path) -> Iterator[HistoryEntry]:
    """Yield the noteworthy events from the event log of the run in the folder `path`."""
    hung = None
    for event in logged(path, SHOWN_KINDS):
        with suppress(ValueError, LookupError, TypeError):
            if event["kind"] == "stuck":
                hung = event["worker"]
            elif event["kind"] == "died" and event["worker"] == hung:
                continue  # it was killed because it hung
            yield HistoryEntry(float(event["at"]), event["kind"], _short(str(event["text"])))


def logged(path: Path, kinds: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the events of the given kinds from the event log of the run in the folder `path`."""
    with suppress(OSError), (path / EVENTS).open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if (kind := _KIND.search(line)) and kind[1] in kinds:
                with suppress(ValueError):  # the last line may be truncated
                    yield json.loads(line)


def _merged(entries: Iterable[HistoryEntry]) -> Iterator[HistoryEntry]:
    """Merge consecutive history entries of the same kind into one entry with a count."""
    for _, (first, *others) in groupby(entries, _merge_key):
        yield replace(first, more=len(others), until=others[-1].at) if others else first


def _merge_key(one: HistoryEntry) -> tuple[str, bool]:
    """Return the key by which consecutive history entries are merged.

    Failed checkpoint writes get their own key, so that a warning about a late checkpoint does not hide them.
    """
    return one.kind, "could not write" in one.text


def _short(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[:LONGEST]}..."
