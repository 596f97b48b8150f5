"""The user's commands to a running `orch torchrun` job. Only "checkpoint" has an effect when it is repeated."""

from collections.abc import Mapping
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_runtime.api.rules import apply_command
from orch_torchrun.settings import HOW_TO_RESTART, settings_of
from orch_torchrun.state import state_of

REFUSED = {
    "drain": "under orch torchrun a single worker cannot leave: use orch scale, or send SIGTERM to its host's agent",
}


def command(cluster_state: ClusterState, name: str, args: Mapping[str, str], wall: float) -> ClusterState:
    """Apply a user's command and return the new cluster state. Raises ConfigurationError for an invalid command."""
    if name in REFUSED:
        raise ConfigurationError(REFUSED[name])
    if name == "stop":
        new = stop(cluster_state, args.get("how", "stopped"), wall)
    elif name == "checkpoint":
        new = _request_save(cluster_state)
    elif name == "scale" and not cluster_state.is_ending:
        new = _scale(cluster_state, args.get("workers", ""), wall)
    else:
        return apply_command(cluster_state, name, args, wall)
    return cluster_state if new is cluster_state else replace(new, revision=cluster_state.revision + 1)


def stop(cluster_state: ClusterState, how: str, wall: float) -> ClusterState:
    """Return the cluster state of a job that was asked to end. `how` is "stopped" or "interrupted"."""
    if cluster_state.stop:
        return cluster_state
    text = f"the job ends ({how}): the script has {cluster_state.job.grace_s:g} s to exit"
    return replace(cluster_state, stop=how).with_event(wall, EventKind.STOP, text)


def _request_save(cluster_state: ClusterState) -> ClusterState:
    generation = state_of(cluster_state).generation
    if not (settings_of(cluster_state.job).autosave or (generation is not None and generation.saves.can_save)):
        raise ConfigurationError(
            "under orch torchrun a checkpoint can be requested only with --autosave, or once the script has called "
            "should_save()"
        )
    return replace(cluster_state, save=cluster_state.save + 1)


def _scale(cluster_state: ClusterState, text: str, wall: float) -> ClusterState:
    settings = settings_of(cluster_state.job)
    allowed = [hosts * settings.processes for hosts in range(settings.min_hosts, settings.max_hosts + 1)]
    if not text.isdecimal() or int(text) not in allowed:
        shown = ", ".join(map(str, allowed if len(allowed) <= 4 else [*allowed[:2], "...", allowed[-1]]))
        raise ConfigurationError(
            f"this job cannot run with {text} workers: --nnodes {settings.min_hosts}:{settings.max_hosts} with "
            f"--nproc-per-node {settings.processes} allows {shown}"
        )
    if not (state := state_of(cluster_state)).allows(int(text)):
        shown = ", ".join(map(str, filter(state.allows, allowed)))
        raise ConfigurationError(f"{text} workers cannot keep this job's global batch: choose one of {shown}")
    if int(text) == cluster_state.wanted:
        return cluster_state
    if state.generation is not None and not (settings.asks_for_restarts or state.can_resume):
        raise ConfigurationError(f"scaling would restart the script; {HOW_TO_RESTART}")
    return replace(cluster_state, wanted=int(text)).with_event(
        wall, EventKind.SCALE, f"scaled from {cluster_state.wanted} to {text}"
    )
