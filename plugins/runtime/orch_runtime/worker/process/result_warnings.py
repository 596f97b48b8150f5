"""The one function through which any part of a worker gives a notice about the job.

A notice is printed once, and appears in the job's status, in its summary and on the dashboard. Use it for something
that leaves the result right, as when the job lacks speed or safety that the user has asked for. A message that only
describes what orch is doing is printed instead.

A wrong result is an error. Raise LoopError before the damage if that is possible. If only a file is wrong, call
`Decisions.fail_at_end`, so that no training is lost.
"""

import sys
from typing import Protocol


class Recorder(Protocol):
    """A function that prints a warning and sends it to the job."""

    def __call__(self, text: str, *, is_lasting: bool, is_doubt: bool = False) -> None: ...


_recorder: Recorder | None = None


def warn(text: str, *, is_lasting: bool = True) -> None:
    """Print the warning `text`, and add it to the job's status and final summary.

    If `is_lasting` is true, the warning is still listed after the job has been resumed from a checkpoint.
    """
    if _recorder is None:
        print(f"orch: {text}", file=sys.stderr, flush=True)
    else:
        _recorder(text, is_lasting=is_lasting)


def doubt(text: str) -> None:
    """Warn that a failure or a resume may have changed a file or a value, and mark the job as not bit-exact.

    Use this only if orch cannot know whether the result has changed.
    """
    if _recorder is None:
        warn(text)
    else:
        _recorder(text, is_lasting=True, is_doubt=True)


def send_to(recorder: Recorder | None) -> None:
    """Send all further warnings of this process to `recorder`, or only print them if it is None."""
    global _recorder
    _recorder = recorder
