"""The common part of the programs that check consensus, checkpoint and telemetry plugins.

`orch plugins check` starts such a program with a :class:`Request` in JSON as its argument, so that a plugin that hangs
or crashes affects nothing else. The program prints the JSON lines that :mod:`orch_testing.sync_runner` describes, and
one more kind::

    {"skipped": "a majority that comes back goes on", "why": "..."}     instead of "ended"
"""

import faulthandler
import json
import linecache
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any

from orch_core.contracts.errors import OrchError

GRACE_S = 1.0  # lets a check's own timeout expire first, because that can show where a coroutine waits
LOADING_S = 30.0  # the least time that a plugin gets to load
LOADING = "loading the plugin"

Message = Mapping[str, Any]
Place = tuple[FrameType, int]  # a frame and a line number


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


def tests_of(suite: type) -> dict[str, str]:
    """Return the names of a conformance suite's tests in order, each with the name under which it is reported."""
    return {name: name.removeprefix("test_").replace("_", " ") for name in vars(suite) if name.startswith("test_")}


def main(prepare: Callable[[Request], Sequence[Check]]) -> None:
    """Run and report the checks that `prepare` returns, and end the process.

    `prepare` raises OrchError if the plugin cannot be created.
    """
    request = Request(**json.loads(sys.argv[1]))
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    # SIGPIPE stays ignored, because a plugin may write to the socket of a replica that a check has just ended.
    with suppress(BrokenPipeError):  # the parent has stopped reading
        for message in _run_all(lambda: prepare(request), request.package, request.limit_s):
            print(json.dumps(message), file=out, flush=True)
        print(json.dumps({"done": True}), file=out, flush=True)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)  # do not wait for hanging threads


def _run_all(prepare: Callable[[], Sequence[Check]], package: str, limit_s: float) -> Iterator[Message]:
    checks: list[Check] = []
    loading_s = max(limit_s, LOADING_S)
    error = _attempt(lambda: checks.extend(prepare()), loading_s)
    if error is not None:
        is_refused = isinstance(error, OrchError)
        yield {"refused": str(error)} if is_refused else {"ended": LOADING, "broken": [_describe(error, package)]}
        return
    for number, check in enumerate(checks, 1):
        yield {"begins": check.name}
        error = _attempt(check.run, limit_s)
        if isinstance(error, Skipped):
            yield {"skipped": check.name, "why": str(error)}
            continue
        yield {"ended": check.name, "broken": [] if error is None else [_describe(error, package)]}
        if isinstance(error, TimeoutError) or (error is not None and check.is_essential):
            yield {"left_out": len(checks) - number}
            return


class _Blocked(TimeoutError):
    """The failure of a check that has not returned, with the places at which the threads are, the innermost first."""

    def __init__(self, places: Sequence[Place]) -> None:
        super().__init__()
        self.places = places


def _attempt(run: Callable[[], object], limit_s: float) -> BaseException | None:
    """Call `run` in a thread, and return its exception, or `_Blocked` if it takes too long, or else None."""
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
        idents = sorted(frames, key=lambda ident: ident != thread.ident)
        return _Blocked([place for ident in idents for place in walk_stack(frames[ident])])
    return errors[0] if errors else None


def _describe(error: BaseException, package: str) -> dict[str, object]:
    """Return a failure as a sentence, with the innermost line of the plugin's `package`, or else of the check."""
    places = error.places if isinstance(error, _Blocked) else list(_raised_at(error))
    shown = _within(places, package) or _within(places, "orch_testing")
    if not shown:
        return {"sentence": _sentence(error)}
    frame, line = shown[0]
    file = frame.f_code.co_filename
    return {"sentence": _sentence(error), "file": file, "line": line, "source": linecache.getline(file, line).strip()}


def _sentence(error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "the check hangs: it has not ended within the time that --timeout allows"
    if isinstance(error, AssertionError):
        return str(error) or "the plugin does not meet this expectation"
    return f"{type(error).__name__}: {error}"


def _raised_at(error: BaseException) -> Iterator[Place]:
    """Yield the places in the tracebacks of `error` and its cause, the innermost first."""
    for one in (error.__cause__, error):
        yield from reversed(list(walk_tb(one.__traceback__ if one else None)))


def _within(places: Iterable[Place], package: str) -> list[Place]:
    return [place for place in places if _package_of(place[0]) == package]


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__")).partition(".")[0]
