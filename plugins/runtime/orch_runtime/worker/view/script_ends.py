"""Keeps a worker's process alive after its script has ended, until the other members' scripts have ended too.

Those scripts may still request weights or optimizer state from this worker.
"""

import time
from collections import deque
from collections.abc import Iterable

from orch_core.contracts.ids import WorkerId
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.leader.failure_detector import STALL_S
from orch_runtime.worker.view.control_bridge import ControlBridge

HAS_ENDED = "has-ended"  # the question to which a worker answers whether its script has ended
POLL_S = 0.1
ANSWER_S = 5.0
#: After training, a member that cannot be reached for this long counts as gone. A busy one is announced earlier.
ABSENCE_S = 2 * STALL_S


def await_scripts(bridge: ControlBridge, workers: Iterable[WorkerId]) -> None:
    """Wait until each of the members `workers` has finished its script or is no longer reachable.

    The members are polled in turn. So if several hosts have vanished, their timeouts run at the same time instead of
    adding up.
    """
    silent_since: dict[WorkerId, float] = {}
    pending = deque(workers)
    while pending:
        worker = pending.popleft()
        living = bridge.news.living
        if living is not None and worker not in living:
            continue
        asked_at = time.monotonic()
        answer = bridge.request_links.ask({worker: Blob({"question": HAS_ENDED})}, ANSWER_S)[worker]
        if isinstance(answer, ConnectionRefusedError) or (isinstance(answer, Blob) and answer.header):
            continue
        if isinstance(answer, Blob) or worker in bridge.busy:  # a call that holds the GIL may take any time
            silent_since.pop(worker, None)
            pending.append(worker)
        elif time.monotonic() < silent_since.setdefault(worker, asked_at) + ABSENCE_S:
            pending.append(worker)
        time.sleep(POLL_S)
