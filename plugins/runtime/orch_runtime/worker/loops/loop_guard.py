"""The check for an earlier error, which runs at the start of a script's calls to orch.

A script may catch an error and continue, but this worker's weights would then differ from those of the other workers.
So the first error is remembered, and the script's next call raises it again.
"""

import sys
from collections.abc import Callable
from typing import Any

from orch_core.contracts.errors import LoopError


class ScriptStopped(SystemExit):
    """The exception that ends the script within its loop, once a job that was stopped from outside has saved its state.

    As after Ctrl-C in plain Python, `finally` blocks and exit handlers run, and the code after the loop does not.
    """

    def __init__(self) -> None:
        super().__init__(0)


class LoopGuard:
    """A record of the first error in the training loop, which is raised again if the script swallows it.

    If the script has left its loop over epochs early, the guard also makes its next call to orch wait for the other
    workers to end training.
    """

    def __init__(self) -> None:
        self.fault: BaseException | None = None
        self.has_failed = False  # an exception has ended the script, so do not wait for the end of training
        self.pending_end: Callable[[], None] | None = None  # set if the script has left its loop over epochs early

    def wrong(self, sentence: str) -> LoopError:
        """Record a misuse of the training API, and return a LoopError with the message `sentence`.

        If an earlier LoopError is recorded, that error is returned instead.
        """
        first = self.remember(LoopError(sentence))
        return first if isinstance(first, LoopError) else LoopError(sentence)

    def remember(self, error: BaseException) -> Any:
        """Store `error` if it is the training loop's first error, and return the first error.

        Later errors are ignored, because they are consequences of the first. The end of a stopped script is no error.
        """
        if isinstance(error, ScriptStopped):
            return error
        if self.fault is None:
            self.fault = error
        return self.fault

    def check(self) -> None:
        """Raise the training loop's first error again, in case the script has caught and ignored it.

        Without such an error, a script that has left its loop over epochs early waits here until all workers have ended
        training. That wait is skipped while the script is handling an exception. It may then be about to fail, while
        the other workers continue to train and wait for it.
        """
        if self.fault is not None:
            raise self.fault
        if self.pending_end is not None and sys.exc_info()[1] is None:
            self.end_if_pending()

    def end_if_pending(self) -> None:
        """End training now if the script has left its loop over epochs early.

        An error is also remembered, because Python ignores it if the caller is an iterator that is being discarded.
        """
        try:
            if self.pending_end is not None:
                self.pending_end()
        except BaseException as error:
            self.remember(error)
            raise
