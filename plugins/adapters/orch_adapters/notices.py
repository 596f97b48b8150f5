"""The warnings and messages that the adapters print about a job."""

import sys

from orch_runtime.api.training import Run, adapter_session


def say(run: Run, text: str) -> None:
    """Print a message on the main worker."""
    if run.is_main:
        print(f"orch: {text}", file=sys.stderr, flush=True)


class Notices:
    """A printer of warnings and messages. Only one worker prints, so that the user sees no duplicates."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._session = adapter_session(run)
        self._printed: set[str] = set()

    def warn(self, text: str) -> None:
        """Add the notice `text` to the job's summary, if this is the main worker. The result must still be right."""
        if self._run.is_main:
            self._session.warn(text)

    def inform(self, text: str) -> None:
        """Print the informational message `text`, unless it was printed before. Only the worker with rank 0 prints."""
        if text not in self._printed:
            self._printed.add(text)
            say(self._run, text)
