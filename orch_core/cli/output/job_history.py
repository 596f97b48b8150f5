"""What has happened to a training since it began, over all runs that have continued it: for whoever was asleep.

Of a night with hundreds of events a dozen lines matter. So what is routine is left out, and what happened again and
again is told once.
"""

import json
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from orch_core.agent import folder
from orch_core.agent.previous_runs import DESCRIPTION, EVENTS, PREVIOUS
from orch_core.checkpoints import manifests
from orch_core.cli.output import job_outcome
from orch_core.cli.output.job_outcome import KILLED, End

BEGAN, ENDED = "began", "over"  # kinds beside those of events
TOLD: Final = frozenset(
    {
        "died", "stuck", "lost", "restart", "waiting", "partition", "healed", "refused", "recalled",
        "checkpoint-failed", "checkpoint-warning", "scale", "drain", "evict",
    }
)  # fmt: skip
LIMIT = 50  # the oldest go first
LONGEST = 300  # characters
_KIND: Final = re.compile(r'"kind": ?"([a-z-]+)"')


@dataclass(frozen=True, slots=True)
class Happening:
    at: float  # Unix time, seconds
    kind: str  # an event's, BEGAN or ENDED
    text: str
    more: int = 0  # how many more of this kind followed
    until: float | None = None  # when the last one of them was

    def json(self) -> dict[str, Any]:
        return asdict(self)

    def words(self) -> str:
        more = "" if self.until is None else f" ({self.more} more like this until {clock(self.until)})"
        return self.text + more


def read(path: Path) -> list[Happening]:
    """Of the training to which the run in this folder belongs, but for how this run has ended. Raises
    ConfigurationError."""
    earlier, found = _earlier(path)
    return [*found, *_run(path, earlier)][-LIMIT:]


def before(path: Path) -> list[Happening]:
    """Of the runs that this one continues. Raises ConfigurationError."""
    return _earlier(path)[1][-LIMIT:]


def continued(path: Path) -> Iterator[Path]:
    """The folders of the runs that this one continues, the newest first. Raises ConfigurationError."""
    numbers = sorted((int(one.name.partition("-")[2]) for one in path.glob(f"{PREVIOUS}-*")), reverse=True)
    run = path
    for earlier in (path / PREVIOUS, *(path / f"{PREVIOUS}-{number}" for number in numbers)):
        spec = folder.read_description(run).spec
        if not (spec.resume or spec.auto_resume) or not (earlier / DESCRIPTION).exists():
            return
        yield earlier
        run = earlier


def _earlier(path: Path) -> tuple[End | None, list[Happening]]:
    """How the last of them has ended, and what happened in all of them."""
    ended: End | None = None
    found: list[Happening] = []
    for run in reversed([*continued(path)]):
        found += _run(run, ended)
        ended = job_outcome.outcome(run)
        found.append(_last(ended))
    return ended, found


def clock(at: float) -> str:
    return time.strftime("%d %b %H:%M", time.localtime(at))


def _run(path: Path, earlier: End | None) -> Iterator[Happening]:
    described = folder.read_description(path)
    yield Happening(described.started_at, BEGAN, _beginning(_begun_at(path, described.spec.resume), earlier))
    yield from _merged(_events(path))


def _begun_at(path: Path, resume: Sequence[str]) -> int | None:
    """The step. On several hosts only the workers know which checkpoint is the newest. None: they have not said it."""
    if (step := manifests.step_of(resume[-1]) if resume else 0) is not None:
        return step
    with suppress(OSError, ValueError), (path / EVENTS).open(encoding="utf-8", errors="replace") as lines:
        views = (json.loads(line) for line in lines if (kind := _KIND.search(line)) and kind[1] == "view")
        return next((view.get("step") for view in views), None)
    return None


def _beginning(step: int | None, earlier: End | None) -> str:
    if step is None:
        return "was started again" if earlier is not None else "was started"
    again = (earlier.step or 0) - step if earlier is not None else 0
    lost = f", {again} step{'s' if again > 1 else ''} back" if again > 0 else ""
    return f"went on from step {step}{lost}" if step else f"training began{lost and ' anew, as nothing was saved'}"


def _last(ended: End) -> Happening:
    where = "" if ended.step is None else f" at step {ended.step}"
    if ended.how == KILLED:
        return Happening(ended.at, ENDED, f"everything was killed{where}, as by a power cut")
    return Happening(ended.at, ENDED, _short(f"{ended.how}{where}" + (f": {ended.why}" if ended.why else "")))


def _events(path: Path) -> Iterator[Happening]:
    """As the run's agent has written them down."""
    hung = None
    with suppress(OSError), (path / EVENTS).open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if (kind := _KIND.search(line)) is None or kind[1] not in TOLD:
                continue
            with suppress(ValueError, LookupError, TypeError):  # the last one may be cut off
                event = json.loads(line)
                if kind[1] == "stuck":
                    hung = event["worker"]
                elif kind[1] == "died" and event["worker"] == hung:
                    continue  # it was killed because it hung
                yield Happening(float(event["at"]), kind[1], _short(str(event["text"])))


def _merged(happenings: Iterable[Happening]) -> Iterator[Happening]:
    """Neighbours of one kind are one."""
    open_one = None
    for one in happenings:
        if open_one is not None and _sort(open_one) == _sort(one):
            open_one = replace(open_one, more=open_one.more + 1, until=one.at)
            continue
        if open_one is not None:
            yield open_one
        open_one = one
    if open_one is not None:
        yield open_one


def _sort(one: Happening) -> tuple[str, bool]:
    """A checkpoint that was late must not hide that the next one could not be written."""
    return one.kind, "could not write" in one.text


def _short(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[:LONGEST]}..."
