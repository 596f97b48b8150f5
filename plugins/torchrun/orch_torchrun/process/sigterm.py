"""Protection of a rank and its DataLoader workers from schedulers that send SIGTERM to every process of a job."""

import os
import signal
import threading
from collections.abc import Callable
from typing import Any

from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.utils.data._utils.signal_handling._set_worker_signal_handlers",
    reason="Keeps DataLoader workers alive for the last save after SIGTERM, only with --autosave or should_save().",
)
TERM = {signal.SIGTERM}


class Deferral:
    """A handler that only records SIGTERM. Forked processes get the script's handler back."""

    def __init__(self) -> None:
        self.has_arrived = False
        self._original: Any = None
        self._masks: threading.local | None = None

    def begin(self) -> None:
        """Install the handler, which Python allows only on the main thread."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._original = signal.signal(signal.SIGTERM, self._record) or signal.SIG_DFL
        if self._masks is None:
            self._masks = threading.local()
            os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._enter_child)

    def end(self) -> None:
        """Restore the script's handler, and deliver a signal that has arrived in the meantime."""
        if signal.getsignal(signal.SIGTERM) == self._record:
            signal.signal(signal.SIGTERM, self._original)
        has_arrived, self.has_arrived = self.has_arrived, False
        if has_arrived:
            signal.raise_signal(signal.SIGTERM)

    def _record(self, *_: object) -> None:
        self.has_arrived = True

    def _block(self) -> None:  # or a child that is terminated at once would lose that signal
        vars(self._masks)["mask"] = signal.pthread_sigmask(signal.SIG_BLOCK, TERM)

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, vars(self._masks).get("mask", ()))

    def _enter_child(self) -> None:
        self.has_arrived = False
        self.end()
        self._unblock()


def protect_loaders(is_needed: Callable[[], bool]) -> None:
    """Make DataLoader workers that are forked from now on ignore SIGTERM while `is_needed()`, except their rank's."""
    from torch.utils.data._utils import signal_handling

    plain = vars(signal_handling)["_set_worker_signal_handlers"]

    def wait() -> None:
        while (sender := signal.sigwaitinfo(TERM).si_pid) != os.getppid() and is_needed():
            pass
        os._exit(0 if sender == os.getppid() else 128 + signal.SIGTERM)

    def set_handlers() -> None:
        plain()
        signal.pthread_sigmask(signal.SIG_BLOCK, TERM)
        threading.Thread(target=wait, name="orch-sigterm", daemon=True).start()

    PATCH.set(signal_handling, "_set_worker_signal_handlers", set_handlers)
