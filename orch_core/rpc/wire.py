"""Protobuf <-> contracts, and what every call of the control plane carries."""

import hmac
from dataclasses import dataclass

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Term
from orch_core.contracts.status import AgentStatus, Status, WorkerStatus
from orch_core.rpc.v1 import control_pb2 as pb

VERSION = 1
TOKEN_KEY, WHO_KEY = "orch-token", "orch-who"
MISFIT_KEY = "orch-misfit"  # the caller has come to say that it cannot take part: see `misfits`


@dataclass(frozen=True, slots=True)
class Update:
    """News from the leader. Bytes, so that only readers that need the document's content decode it."""

    cluster_state: bytes | None  # contracts.document.Document, committed
    progress: bytes | None  # contracts.status.Progress
    term: Term
    revision: int = 0  # of `cluster_state`
    lineage: tuple[tuple[str, int], ...] = ()  # the same


@dataclass(frozen=True, slots=True)
class Redirect:
    """The replica that was asked does not lead."""

    leader: str  # host:port; empty: it knows no leader


def metadata(token: str, who: str) -> tuple[tuple[str, str], ...]:
    return ((TOKEN_KEY, token), (WHO_KEY, who))


def knows(token: str, given: str | bytes) -> bool:
    """Whether a call carries the job's secret. Takes as long whatever was given."""
    return hmac.compare_digest(token.encode(), given if isinstance(given, bytes) else given.encode())


def pack_status(status: Status) -> pb.StatusUp:
    match status:
        case WorkerStatus():
            return pb.StatusUp(version=VERSION, worker=codec.encode(status))
        case AgentStatus():
            return pb.StatusUp(version=VERSION, agent=codec.encode(status))


def pack_cluster_state(cluster_state: bytes) -> pb.StatusUp:
    """The newest one that came, for a leader that does not know it."""
    return pb.StatusUp(version=VERSION, document=cluster_state)


def unpack_status(message: pb.StatusUp) -> Status | ClusterState:
    """Raises MalformedMessage."""
    _check(message.version)
    match message.WhichOneof("status"):
        case "worker":
            return codec.decode(WorkerStatus, message.worker)
        case "agent":
            return codec.decode(AgentStatus, message.agent)
        case "document":
            return codec.decode(ClusterState, message.document)
    raise MalformedMessage("a status is neither a worker's nor an agent's")


def pack_update(update: Update) -> pb.Update:
    return pb.Update(
        version=VERSION,
        document=update.cluster_state or b"",
        revision=update.revision,
        progress=update.progress or b"",
        term=update.term,
        lineage=[pb.Start(name=name, revision=revision) for name, revision in update.lineage],
    )


def pack_redirect(leader: str) -> pb.Update:
    return pb.Update(version=VERSION, redirect=True, leader=leader)


def unpack_update(message: pb.Update) -> Update | Redirect:
    """Raises MalformedMessage."""
    _check(message.version)
    if message.redirect:
        return Redirect(message.leader)
    return Update(
        message.document or None,
        message.progress or None,
        Term(message.term),
        message.revision,
        tuple((start.name, start.revision) for start in message.lineage),
    )


def _check(version: int) -> None:
    if version != VERSION:
        raise MalformedMessage(f"a message has version {version}; this program speaks version {VERSION}")
