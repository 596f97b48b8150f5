"""The restart of an agent from the files that an earlier agent of the job has left on its host, as after a reboot.

The failure that killed the earlier agent may also have killed a majority of the coordinators. No leader can then be
elected until some of them return. So the new agent restarts this host's coordinator from its saved Raft log, without
waiting for a leader (:mod:`orch_runtime.protocol.agent.quorum_recovery`).
"""

import asyncio
import contextlib
import glob
import os
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId
from orch_core.contracts.job import JobFile
from orch_runtime.agent import folder, saved_states, start_reserve
from orch_runtime.agent.coordinators import Coordinators, coordinator_program
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.previous_runs import SUMMARY
from orch_runtime.agent.spawn.environment import environment
from orch_runtime.agent.spawn.process import Spawner
from orch_runtime.frontend.notices import print_notice
from orch_runtime.protocol.agent.quorum_recovery import own_coordinator

LOOK_S = 0.5


class EarlierAgent:
    """The state left on this host by a previous agent: its folder, the job description and a saved cluster state."""

    def __init__(self, path: Path, job: JobFile, saved: ClusterState) -> None:
        self.path = path
        self.saved = saved
        self.job = saved_states.moved(replace(job, agent_pid=os.getpid()), saved.coordinators, saved.revision)
        self.coordinators: Coordinators | None = None  # the restarted coordinator
        self._replica: Replica | None = None

    @staticmethod
    def find(name: str, is_wanted: Callable[[JobFile], bool]) -> EarlierAgent | None:
        """Find the files that an exited agent called `name` has left on this host, and return its state, or None.

        The callback `is_wanted` receives a job's description, and returns whether that is the job to look for.

        An agent reserves some disk space for its own restart. This call frees that space, so that the new agent can
        write its first output and files even on a full disk.
        """
        for path in folder.home().glob(f"*@{glob.escape(name)}"):
            with contextlib.suppress(ConfigurationError):
                job = folder.read_description(path)
                is_own = path.name == f"{job.job}@{name}" and not folder.is_living(path)
                if is_own and job.spec.coordinators_move and is_wanted(job):
                    start_reserve.release(path)
                    saved = saved_states.newest(path, job)
                    return None if saved is None else EarlierAgent(path, job, saved)
        return None

    def addresses(self, given: Sequence[str]) -> tuple[str, ...]:
        """Return all known coordinator addresses: those `given` to this agent, and those that the previous one saved.

        Either list may be outdated.
        """
        return tuple(dict.fromkeys([*given, *(replica.address for replica in self.job.coordinators)]))

    def claim(self) -> JobFolder:
        """Lock the previous agent's job folder for reuse, and return it. Raises ConfigurationError.

        The summary that the previous agent wrote when it exited is deleted. All other files are kept.
        """
        try:
            claimed = folder.reclaim(self.path)
            (self.path / SUMMARY).unlink(missing_ok=True)
        except OSError as error:
            raise ConfigurationError(f"the job folder {self.path} cannot be used: {error.strerror or error}") from error
        return claimed

    def take_ports(self, claimed: JobFolder, agent: AgentId, *, is_launched: bool) -> tuple[str, str] | None:
        """Reserve the two addresses at which the previous agent's coordinator listened, and return them.

        Return None if there is no coordinator to restart, or if its addresses are no longer available on this host.
        """
        if (replica := own_coordinator(self.saved, agent, is_launched=is_launched)) is None:
            return None
        ports = replica.address, replica.peer_address
        try:
            claimed.reserve(ports)
        except ConfigurationError as error:  # another machine shares the folder, or another program has the port
            print_notice(f"coordinator {replica.id} cannot run here again: {error}")
            return None
        self._replica = replica
        return ports

    @contextlib.contextmanager
    def resuming(self, claimed: JobFolder) -> Iterator[None]:
        """Prepare a restart of the previous agent's coordinator, for the duration of a `with` block.

        Reserve the coordinator's ports with :meth:`take_ports` first. Inside the block, :meth:`during` starts the
        coordinator if no leader answers quickly. Leaving the block stops it.
        """
        claimed.write(self.job)
        with contextlib.closing(Spawner(claimed.path)) as spawner:
            if self._replica is not None:
                variables = environment(os.environ, self.job, claimed)
                ids = [self._replica.id]
                self.coordinators = Coordinators(claimed, ids, spawner, coordinator_program, variables, lambda: None)
            yield

    async def during[T](self, search: Coroutine[Any, Any, T]) -> T:
        """Await the coroutine `search`, which looks for the leader, and return its result.

        If that takes more than `LOOK_S` seconds, restart this host's coordinator, which may be needed for a quorum.
        """
        task = asyncio.create_task(search, name="search-leader")
        try:
            while not (await asyncio.wait([task], timeout=LOOK_S))[0]:
                if self.coordinators is not None:
                    self.coordinators.reconcile(time.monotonic())
        finally:
            task.cancel()
        return task.result()
