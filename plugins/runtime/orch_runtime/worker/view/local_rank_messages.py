"""The one-way messages between the processes of one worker. Each process handles them in a background thread."""

import asyncio
import pickle
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.ids import GlobalStep, Step
from orch_runtime.protocol.checkpoint.part_writers import News, Writers
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.view.control_bridge import Lost

# ---------------------------------------------------------------- in both directions


@dataclass(frozen=True, slots=True)
class Failing:
    """A message that tells a worker's processes that the script has raised an exception in one of them.

    Its fields say which checkpoints the processes must still write before they exit.
    """

    saves: int  # the number of saves that this script has begun
    step: Step
    writers: Writers | None  # of the state with which `step` began; None: that state is not saved
    attempt: int  # see `Part.alone`


# ---------------------------------------------------------------- from rank 0 to the other ranks


@dataclass(frozen=True, slots=True)
class ClusterUpdate:
    """A message in which local rank 0 forwards the leader's newest instructions to the worker's other processes."""

    orders: Instructions
    job_runs: bool
    news: News
    stands_at: GlobalStep


@dataclass(frozen=True, slots=True)
class Opened:
    """A message that a new view has begun. The receiver connects to the same local rank of the other members."""

    plan: Plan


@dataclass(frozen=True, slots=True)
class Closed:
    """A message that tells one of a worker's processes that the view has ended.

    The process then aborts its transfers to and from other workers.
    """


@dataclass(frozen=True, slots=True)
class Follow:
    """A message that tells one process of a joiner to start catching up from a given member.

    The process connects to the member's process with the same local rank. It downloads its part of the training state,
    and then the results of later steps. `had` is the last step that the joiner already has, or None. A new `Follow`
    message cancels the previous one.
    """

    attempt: int
    host: str
    ports: tuple[int, ...]  # of the member's local ranks 1, 2, ...
    had: Step | None


@dataclass(frozen=True, slots=True)
class Unfollow:
    """A message that makes one process of a joiner disconnect from the member from which it is catching up."""


@dataclass(frozen=True, slots=True)
class Released:
    """A message that a failed worker's processes may exit, because all have written their last checkpoint files."""


type Order = ClusterUpdate | Opened | Closed | Follow | Unfollow | Failing | Released

# ---------------------------------------------------------------- from the other ranks to rank 0


@dataclass(frozen=True, slots=True)
class Received:
    """A message in which a process of a joiner tells local rank 0 how far it has come in catching up.

    `had` is the number of the last step for which the process has downloaded its data.
    """

    attempt: int
    rank: int
    had: Step


@dataclass(frozen=True, slots=True)
class FeedEnded:
    """A report to local rank 0 that a joiner's process is no longer connected to the member it was catching up from."""

    attempt: int
    outpaced: bool = False


@dataclass(frozen=True, slots=True)
class StatusFields:
    """A message in which a process asks local rank 0 to update their worker's status.

    `fields` maps the names of status fields to their new values.
    """

    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Terminated:
    """A message that one process of a worker has received SIGTERM. It is handled as a signal to the whole worker."""


@dataclass(frozen=True, slots=True)
class DeviceStalled:
    """A report to local rank 0 of how long another process's GPU has made no progress.

    The report is repeated during the stall. The last one has 0 seconds.
    """

    rank: int
    seconds: float
    in_collective: bool = False  # see `Stall`


@dataclass(frozen=True, slots=True)
class Drained:
    """A report to local rank 0 that a process has finished writing checkpoints after an exception in the script."""


type Report = DeviceStalled | Lost | Received | FeedEnded | StatusFields | Terminated | Failure | Failing | Drained


def read_messages(channel: Connection, handle: Callable[[Any], None], ended: Callable[[], None] = lambda: None) -> None:
    """Make the running event loop call `handle` with each message on `channel`, and `ended` when its peer exits."""
    loop = asyncio.get_running_loop()

    def read() -> None:
        try:
            data = channel.recv_bytes()
        except EOFError, OSError:
            loop.remove_reader(channel.fileno())
            ended()
        else:
            handle(pickle.loads(data))

    loop.add_reader(channel.fileno(), read)
