"""Reports to telemetry what checkpoints cost a worker, and why they fail, from the thread in which it happens.

All members write to one trace, whose id follows from the checkpoint's name. The span of the first member is the root:
it ends when the manifest is written, those of the others when their part is.
"""

import errno
import time
from collections.abc import Mapping
from typing import Any

from orch_core import telemetry
from orch_core.worker.checkpoint.storage_format import Part

GIVEN_UP = "given-up"  # a member that had to write a part is gone: the next one follows at once
UNREADABLE = "unreadable"
FULL = "disk-full"
_REASONS = {errno.ENOSPC: FULL, errno.EDQUOT: FULL} | dict.fromkeys(
    (errno.EACCES, errno.EPERM, errno.EROFS), "not-writable"
)


def reason_of(error: BaseException) -> str:
    """The failure's reason, as one of a few fixed words."""
    if isinstance(error, TimeoutError) and error.errno is None:
        return "late"  # the part of another member
    return _REASONS.get(getattr(error, "errno", None) or 0, "store")


def failed(reason: str) -> None:
    telemetry.CHECKPOINT_FAILURES.add(1, {"orch.reason": reason})


class Costs:
    """Of one member's part of a checkpoint, from the copy on. `copied_s`: how long that took; it is over now."""

    def __init__(self, facts: Mapping[str, Any], part: Part, copied_s: float) -> None:
        self._part = part
        which = f"{part.name}-last" if part.last else part.name  # the one after the last epoch may have its name
        self._trace = telemetry.trace_of(telemetry.CHECKPOINT, facts["job"], facts["started_at"], which)
        self._copied_ns = time.time_ns()
        self._began_ns = self._copied_ns - int(1e9 * copied_s)
        self._written_ns = 0
        self.is_spare = False  # others have written the checkpoint, so its trace is theirs
        self._about: dict[str, telemetry.Attribute] = {}
        if copied_s:
            telemetry.CHECKPOINT_COPY_DURATION.record(copied_s)

    def written(self) -> None:
        """Its part is durable."""
        self._written_ns = time.time_ns()
        telemetry.CHECKPOINT_WRITE_DURATION.record((self._written_ns - self._copied_ns) / 1e9)

    def whole(self, size: int) -> None:
        """The manifest is written. `size`: of all parts."""
        self._about = {"bytes": size}
        telemetry.CHECKPOINT_SIZE.set(size)

    def failed(self, reason: str) -> None:
        self._about = {"reason": reason}
        failed(reason)

    def end(self) -> None:
        """This checkpoint is over, whether it was completed or not."""
        if self.is_spare:
            return
        now_ns, trace, is_first = time.time_ns(), self._trace, self._part.writers.index == 0
        about: dict[str, telemetry.Attribute] = {"step": int(self._part.manifest["step"])}
        mine = telemetry.past_span(
            telemetry.CHECKPOINT,
            self._began_ns,
            now_ns,
            trace=trace,
            parent=0 if is_first else trace.root,
            span_id=trace.root if is_first else 0,
            attributes={**about, "checkpoint": self._part.name, **self._about},
        )
        if self._began_ns < self._copied_ns:
            telemetry.past_span(
                telemetry.COPY, self._began_ns, self._copied_ns, trace=trace, parent=mine, attributes=about
            )
        telemetry.past_span(
            telemetry.WRITE, self._copied_ns, self._written_ns or now_ns, trace=trace, parent=mine, attributes=about
        )
