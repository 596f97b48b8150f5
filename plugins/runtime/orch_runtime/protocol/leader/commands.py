"""The user's commands to a running job: change the number of workers, remove one, or declare a process dead.

Each command returns a changed cluster state and a one-sentence description. A command may arrive twice, so it changes
nothing if it has already taken effect. The leader's `decide` and the agents' `reconcile` then act on the new state.

* ``scale N`` sets the number of workers. To shrink the job, the workers in the highest slots leave. To grow it, the
  lowest empty slots are filled, including drained ones. The shard count becomes N too, unless the user has fixed it.
* ``drain W`` makes worker W leave. Its slot stays empty until ``scale`` asks for more workers. The job needs its main
  worker (slot w0), so draining that worker replaces it and empties the highest slot instead.
* ``drain W`` with the option "replace" makes worker W leave, and starts a new process in its slot.
* ``evict W`` declares worker W dead, whatever its agent reports. The job no longer waits for W, and considers its copy
  of the training state lost.
* ``evict C`` declares that coordinator C has permanently lost its Raft log, so that a new coordinator replaces it. The
  leader first changes the Raft group, and then records the command in the job's event history.
"""

from collections.abc import Mapping
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, IncarnationState, Slot
from orch_core.contracts.cursor import Resharding
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import MAIN, SlotId, WorkerId, is_server, slot_and_incarnation, worker_order
from orch_runtime.protocol.leader import recutting

Changed = tuple[ClusterState, str]


def carry_out(cluster_state: ClusterState, name: str, args: Mapping[str, str]) -> Changed | None:
    """Apply the command scale, drain or evict, and return the new cluster state and the text for its event.

    Returns None if nothing needs to change. Raises ConfigurationError if the command is invalid or too late.
    """
    evicts_worker = name == "evict" and bool(args.get("worker"))  # a worker may also die in the code after its loops
    if cluster_state.status.final or (cluster_state.finished is not None and not evicts_worker):
        raise ConfigurationError(f"training is over: it is too late to {name}")
    if cluster_state.stop and name != "evict":
        raise ConfigurationError(f"the job ends after this step: it is too late to {name}")
    if cluster_state.is_trying_update and name in ("scale", "drain"):
        raise ConfigurationError(f"the workers are restarting for an update: {name} when that is done")
    match name:
        case "scale":
            return _scale(cluster_state, args.get("workers", ""))
        case "drain":
            return _drain(cluster_state, args.get("worker", ""), replaced=args.get("replace") == "yes")
        case "evict":
            if coordinator := args.get("coordinator"):
                return (
                    cluster_state,
                    f"the log of coordinator {coordinator} is declared lost: a new coordinator replaces it",
                )
            return _evict(cluster_state, args.get("worker", ""))
    raise ConfigurationError(f"there is no command {name!r}")


def _scale(cluster_state: ClusterState, text: str) -> Changed | None:
    try:
        wanted = int(text)
    except ValueError as error:
        raise ConfigurationError(f"scale to a number of workers, not to {text!r}") from error
    low = cluster_state.job.min_workers
    high = cluster_state.job.max_workers
    if wanted < low:
        raise ConfigurationError(f"{wanted} is less than the job's --min-workers {low}")
    if wanted > high:
        raise ConfigurationError(f"{wanted} is more than the job's --max-workers {high}")
    before = cluster_state
    cluster_state = recutting.scaled(cluster_state, wanted)
    resharding = cluster_state.cut or Resharding(0, cluster_state.job.shards)
    if not cluster_state.job.fixed_shards and wanted != resharding.shards:
        cluster_state = replace(cluster_state, cut=Resharding(resharding.number + 1, wanted))
    elif wanted == cluster_state.wanted:
        return None if cluster_state is before else (cluster_state, f"scaled to {wanted}: no worker counts as missing")
    if wanted == cluster_state.wanted:
        return cluster_state, f"each batch is now cut into {wanted} shards, one per worker"
    wanted_slots = list(cluster_state.worker_slots)[:wanted]
    lowest = (SlotId(f"w{i}") for i in range(wanted + len(wanted_slots)))
    wanted_slots += [slot for slot in lowest if slot not in wanted_slots][: wanted - len(wanted_slots)]
    return with_slots(cluster_state, wanted_slots), f"scaled from {cluster_state.wanted} to {wanted}"


def _drain(cluster_state: ClusterState, worker: str, *, replaced: bool) -> Changed | None:
    slot = _find(cluster_state, worker)
    if slot is None or slot.state is IncarnationState.GONE or cluster_state.must_leave(slot.worker):
        return None
    if _is_last_holder(cluster_state, slot.worker):
        raise ConfigurationError(f"{slot.worker} is the only worker that has the state, so it cannot leave")
    draining = (*cluster_state.draining, slot.worker)
    if replaced or slot.id == cluster_state.stand_in_slot:  # only `handover` decides whether that slot is filled
        return replace(cluster_state, draining=draining), f"{slot.worker} is drained and replaced"
    if is_server(slot.id):
        changed = replace(cluster_state, drained=(*cluster_state.drained, slot.id), draining=draining)
        return changed, f"{slot.worker} is drained: the job continues with one server less"
    left = cluster_state.wanted - 1
    low = cluster_state.job.min_workers
    if left < low:
        raise ConfigurationError(
            f"without {slot.worker} there would be {left} workers, and the job's --min-workers is {low}; "
            "add --replace to start a new worker in its place"
        )
    if slot.id != MAIN:
        return with_slots(
            cluster_state, [s for s in cluster_state.worker_slots if s != slot.id]
        ), f"{slot.worker} is drained"
    emptied = cluster_state.worker_slots[-1]
    changed = with_slots(cluster_state, list(cluster_state.worker_slots[:-1]))
    changed = replace(changed, draining=tuple(sorted({*changed.draining, slot.worker}, key=worker_order)))
    return changed, f"{slot.worker}, the main worker, is drained and replaced, and {emptied} is removed instead of it"


def _evict(cluster_state: ClusterState, worker: str) -> Changed | None:
    slot = _find(cluster_state, worker)
    if slot is None or slot.state is IncarnationState.GONE or slot.worker in cluster_state.dead:
        return None
    return replace(cluster_state, dead=(*cluster_state.dead, slot.worker)), f"{slot.worker} is declared dead"


def _find(cluster_state: ClusterState, name: str) -> Slot | None:
    """Return the slot for `name`, which is either a slot such as `w1` or a worker such as `w1.2`.

    Returns None if the named worker has already been replaced. Raises ConfigurationError if the name is unknown.
    """
    for slot in cluster_state.places:
        if name in (slot.id, slot.worker):
            return slot
        if _is_earlier(name, slot):
            return None
    known = ", ".join(p.worker for p in cluster_state.places if p.state is not IncarnationState.GONE) or "none yet"
    raise ConfigurationError(f"there is no worker {name!r}; there are: {known}")


def _is_earlier(name: str, slot: Slot) -> bool:
    try:
        slot_id, incarnation = slot_and_incarnation(WorkerId(name))
    except ValueError:
        return False
    return slot_id == slot.id and 0 < incarnation < slot_and_incarnation(slot.worker)[1]


def _is_last_holder(cluster_state: ClusterState, worker: WorkerId) -> bool:
    holders = [w for w in cluster_state.formed_members if w in cluster_state.living_members]
    staying = [w for w in holders if not cluster_state.must_leave(w)]
    return worker in holders and staying in ([], [worker])


def with_slots(cluster_state: ClusterState, wanted_slots: list[SlotId]) -> ClusterState:
    """Return the cluster state in which exactly `wanted_slots` should have workers.

    The workers in other slots must leave. They are listed by worker id, so that they leave even if their slot is wanted
    again before they are gone.
    """
    highest = max((int(slot[1:]) for slot in wanted_slots), default=-1)
    servers = [slot for slot in cluster_state.drained if is_server(slot)]
    drained = (*(SlotId(f"w{i}") for i in range(highest + 1) if f"w{i}" not in wanted_slots), *servers)
    others = [p for p in cluster_state.places if p.id not in wanted_slots and not is_server(p.id)]
    leaving = [p.worker for p in others if p.state is not IncarnationState.GONE]
    draining = sorted({*cluster_state.draining, *leaving}, key=worker_order)
    return replace(cluster_state, wanted=len(wanted_slots), drained=drained, draining=tuple(draining))
