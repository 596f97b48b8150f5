"""The rule for when the campaign may type `orch attach`: only if nothing is left that could restart a coordinator.

All test hosts can log in to each other, so any agent can act once it knows the job. One that has never reached a
leader, and finds no saved state on its disk, has neither the list of hosts nor the options of ssh.
"""

from collections.abc import Iterable

from orch_core.contracts.job import SAVED_STATE
from tests.campaign.job import NAME
from tests.campaign.machines import Machine

AGENT, COORDINATOR = "orch_core.cli.main agent", "orch_runtime.coordinator.main"
SUBMITTER = tuple(f"orch_core.cli.main {command} " for command in ("run", "torchrun", "attach"))  # they fork its agent


def can_act(machine: Machine) -> bool:
    """Return whether a host runs a coordinator, or an agent that knows the job."""
    if _runs(machine, COORDINATOR, *SUBMITTER):
        return True
    return _runs(machine, AGENT) and any(machine.disk.glob(f".orch/{NAME}*/{SAVED_STATE}"))


def why_attach(machines: Iterable[Machine]) -> str | None:
    """Return why only `orch attach` can continue the job, or None if the job has to continue by itself."""
    if any(map(can_act, machines := [*machines])):
        return None
    if new := [machine.name for machine in machines if _runs(machine, AGENT)]:
        return f"the only agents left, on {', '.join(new)}, have never received the job"
    return "no agent or coordinator is left on any host"


def _runs(machine: Machine, *programs: str) -> bool:
    return any(program in process.command for process in machine.processes() for program in programs)
