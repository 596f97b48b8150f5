"""The pace at which a worker checks its script's progress and reports that progress to the leader.

Each check interrupts the script, and each status also wakes the leader and an agent. Where training uses all cores,
every worker and every intra-op thread then waits for the interrupted one. So a worker is *quiet* when frequent reports
are of little use: it checks less often, and reports ordinary progress only with its heartbeats. Urgent changes, such as
a request to stop, are still sent at the next check, and the script's thread can request a check at once.
"""

import math

from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S

POLL_S = 0.05  # how often the script's progress is checked
QUIET_POLL_S = HEARTBEAT_S / 2
PROGRESS_S = 0.2  # how often progress is reported, unless the worker is quiet
STABLE_S = 5.0  # a view counts as stable when it has been open for this long
#: The leader judges a step timeout by the newest report. With a shorter timeout, that report's age would matter.
SHORT_TIMEOUT_S = 40 * HEARTBEAT_S


class ReportPace:
    """The timer of one worker's checks and status reports. All times are monotonic seconds.

    The worker is quiet in a stable view, and during steps that exchange no gradients. It is never quiet if the job
    has a short `step_timeout_s`.
    """

    def __init__(self, step_timeout_s: float | None) -> None:
        self._may_be_quiet = not 0 < (step_timeout_s or 0) < SHORT_TIMEOUT_S
        self._is_quiet = False
        self._is_large = False
        self._stable_at = math.inf
        self._sent_at = -math.inf
        self._sent_urgent: object = None
        self._sent_progress: object = None

    def view_opened(self, now: float) -> None:
        self._stable_at = now + STABLE_S

    def view_closed(self) -> None:
        self._stable_at = math.inf

    def observe(self, now: float, *, is_local: bool, is_large: bool) -> None:
        """Choose the pace. `is_local` means that the step exchanges no gradients; `is_large` is about the job."""
        self._is_quiet = self._may_be_quiet and (is_local or now >= self._stable_at)
        self._is_large = is_large

    def is_due(self, now: float, urgent: object, progress: object) -> bool:
        """Return whether a status must be sent now.

        `urgent` and `progress` are the status's values that the leader must react to, and those that merely show how
        far training is. Both are compared with the values of the last call of :meth:`sent`.
        """
        reports_progress = not (self._is_quiet or self._is_large) and progress != self._sent_progress
        interval_s = PROGRESS_S if reports_progress else HEARTBEAT_S
        return urgent != self._sent_urgent or now - self._sent_at >= interval_s

    def sent(self, now: float, urgent: object, progress: object) -> None:
        self._sent_at = now
        self._sent_urgent = urgent
        self._sent_progress = progress

    def wait_s(self, now: float, *, is_disturbed: bool) -> float:
        """Return the seconds until the next check. `is_disturbed` is true during a recovery or a shutdown."""
        if is_disturbed or not self._is_quiet:
            return POLL_S
        return min(QUIET_POLL_S, self._sent_at + HEARTBEAT_S - now)
