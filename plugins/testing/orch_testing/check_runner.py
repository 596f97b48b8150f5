"""The common part of the programs that check a plugin.

`orch plugins check` starts such a program with a :class:`Request` in JSON as its argument, so that a plugin that hangs
or crashes affects nothing else. The program reports on standard output, one JSON object per line. The plugin's own
output goes to standard error::

    {"begins": "any deal gives the same bits"}
    {"ended": "any deal gives the same bits", "broken": [{"sentence": ..., "file": ..., "line": 12, "source": ...}]}
    {"skipped": "a majority that comes back goes on", "why": "..."}     instead of "ended"
    {"note": "..."}                something that the author should know, although it breaks no rule
    {"sent": 0.02}                 a sync strategy's traffic as a fraction of all-reduce's, if no rule is broken
    {"left_out": 8}                the number of checks skipped, as they would only repeat the failure
    {"refused": "..."}             instead of all the above: the plugin cannot be created
    {"done": true}                 the last line; if it is missing, the plugin has ended the process
"""

import faulthandler
import json
import os
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

from orch_core.contracts.errors import OrchError
from orch_testing.violations import Broken, Line, line_of, raised_in

GRACE_S = 1.0  # lets a check's own timeout expire first, because that can show where a coroutine waits
LOADING_S = 30.0  # the least time that a plugin gets to load
LOADING = "loading the plugin"

Message = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Request:
    """What `orch plugins check` asks a program to check."""

    target: str  # the plugin's name, or the store's URL
    package: str  # the plugin's top-level package, whose lines are shown for a failure
    options: Mapping[str, str]
    limit_s: float  # for each check
    prefix: str = ""  # the temporary folder or the prefix of keys below which the checks may write


@dataclass(frozen=True, slots=True)
class Check:
    """One check of a plugin. `run` raises an exception if the plugin fails it."""

    name: str
    run: Callable[[], object]
    is_essential: bool = False  # if it fails, the later checks would only repeat the failure


class Skipped(Exception):
    """The signal that a check does not apply to the plugin. The message says why."""


class Blocked(TimeoutError):
    """The failure of a check that has not returned. `frames` has each thread's innermost one, the check's first."""

    def __init__(self, frames: Sequence[FrameType]) -> None:
        super().__init__()
        self.frames = frames


def tests_of(suite: type) -> dict[str, str]:
    """Return the names of a conformance suite's tests in order, each with the name under which it is reported."""
    return {name: name.removeprefix("test_").replace("_", " ") for name in vars(suite) if name.startswith("test_")}


def main(prepare: Callable[[Request], Sequence[Check]]) -> None:
    """Run and report the checks that `prepare` returns, and end the process.

    `prepare` raises OrchError if the plugin cannot be created.
    """
    serve(partial(_load_and_run, prepare))


def serve(check: Callable[[Request], Iterable[Message]]) -> None:
    """Print the messages that `check` yields for this program's request, and end the process."""
    request = Request(**json.loads(sys.argv[1]))
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    # SIGPIPE stays ignored, because a plugin may write to the socket of a replica that a check has just ended.
    with suppress(BrokenPipeError):  # the parent has stopped reading
        for message in check(request):
            print(json.dumps(message), file=out, flush=True)
        print(json.dumps({"done": True}), file=out, flush=True)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)  # do not wait for hanging threads


def run_checks(
    checks: Sequence[Check], limit_s: float, explain: Callable[[BaseException], Iterable[Broken]]
) -> Generator[Message, None, bool]:
    """Run the checks, yield their messages, and return whether all have passed. `explain` describes a failure."""
    has_passed = True
    for number, check in enumerate(checks, 1):
        yield {"begins": check.name}
        error = _attempt(check.run, limit_s)
        if isinstance(error, Skipped):
            yield {"skipped": check.name, "why": str(error)}
            continue
        yield _ended(check.name, () if error is None else explain(error))
        has_passed &= error is None
        if isinstance(error, TimeoutError) or (error is not None and check.is_essential):
            yield {"left_out": len(checks) - number}
            break
    return has_passed


def line_at_fault(error: BaseException, package: str) -> Line | None:
    """Return the innermost line of `package` at which a check hangs, or has raised `error` or its cause."""
    if isinstance(error, Blocked):
        lines = [line_of(frame, package) for frame in error.frames]
    else:
        lines = [raised_in(one.__traceback__, package) for one in (error.__cause__, error) if one is not None]
    return next(filter(None, lines), None)


def _load_and_run(prepare: Callable[[Request], Sequence[Check]], request: Request) -> Iterator[Message]:
    def explain(error: BaseException) -> list[Broken]:
        line = line_at_fault(error, request.package) or line_at_fault(error, "orch_testing")
        return [Broken(_sentence(error), line)]

    checks: list[Check] = []
    error = _attempt(lambda: checks.extend(prepare(request)), max(request.limit_s, LOADING_S))
    if error is None:
        yield from run_checks(checks, request.limit_s, explain)
    else:
        yield {"refused": str(error)} if isinstance(error, OrchError) else _ended(LOADING, explain(error))


def _attempt(run: Callable[[], object], limit_s: float) -> BaseException | None:
    """Call `run` in a thread, and return its exception, or `Blocked` if it takes too long, or else None."""
    errors: list[BaseException] = []

    def guarded() -> None:
        try:
            run()
        except BaseException as error:  # noqa: BLE001  (somebody else's code, which may even exit)
            errors.append(error)

    thread = threading.Thread(target=guarded, name="check", daemon=True)
    faulthandler.dump_traceback_later(2 * (limit_s + GRACE_S), exit=True)  # for a hang that holds the GIL
    thread.start()
    thread.join(limit_s + GRACE_S)
    faulthandler.cancel_dump_traceback_later()
    if thread.is_alive():
        frames = sys._current_frames()
        others = [ident for ident in frames if ident != threading.get_ident()]
        return Blocked([frames[ident] for ident in sorted(others, key=lambda ident: ident != thread.ident)])
    return errors[0] if errors else None


def _ended(name: str, broken: Iterable[Broken]) -> Message:
    return {"ended": name, "broken": [*map(_plain, broken)]}


def _plain(broken: Broken) -> dict[str, object]:
    if (line := broken.line) is None:
        return {"sentence": broken.sentence}
    return {"sentence": broken.sentence, "file": line.file, "line": line.number, "source": line.source}


def _sentence(error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "the check hangs: it has not ended within the time that --timeout allows"
    if isinstance(error, AssertionError):
        return str(error) or "the plugin does not meet this expectation"
    return f"{type(error).__name__}: {error}"
