"""The processes that ranks have started and that outlive them: an upload, or the program behind a shell script.

torchrun leaves them running. orch leaves nothing behind, so a generation lasts until they have exited or been killed.
"""

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

from orch_core.agent.spawn import orphan_guardian
from orch_core.agent.spawn.process import Child
from orch_core.agent.worker_interface import Host

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.005, 0.25  # between two searches
QUIET_S = 1.0  # helpers such as multiprocessing's resource tracker exit within this time, and are not mentioned
NAMES_SHOWN = 3
SEARCHES, SEARCH_PAUSE_S = 8, 0.04  # a process is invisible while it forks and exits, or executes another program


class Descendants:
    """The processes that the exited ranks of one generation have left. `gone(rank)` is called once for each rank."""

    def __init__(self, host: Host, gone: Callable[[Child], None]) -> None:
        self._host, self._gone = host, gone
        self._waits: dict[Child, asyncio.Task[None]] = {}
        self._signal: int | None = None
        self._since = self._kill_at = math.inf  # monotonic time

    @property
    def busy(self) -> bool:
        """Whether an exited rank may still have descendants."""
        return bool(self._waits)

    def add(self, rank: Child) -> None:
        """Wait for the descendants of a rank that has just been reaped."""
        if self._kill_at == -math.inf:
            self._release(rank, kills=True)
        else:
            self._waits[rank] = asyncio.create_task(self._wait(rank))

    def limit(self, grace_s: float) -> None:
        """Have the descendants killed `grace_s` after the first call."""
        self._since = min(self._since, time.monotonic())
        self._kill_at = min(self._kill_at, self._since + grace_s)

    def end(self, grace_s: float, number: int) -> None:
        """Signal the descendants once, and limit their time. The caller signals the process groups of live ranks."""
        self.limit(grace_s)
        if self._signal is None:
            self._signal = number
            for rank in self._waits:
                _send(-rank.pid, number)

    def kill(self) -> None:
        """Kill the descendants at once, and those of each rank that exits later."""
        self._kill_at = -math.inf
        for rank, task in list(self._waits.items()):
            task.cancel()
            self._release(rank, kills=True)

    async def _wait(self, rank: Child) -> None:
        announce = self._host.supervisor.announce
        signaled: set[int] = set()
        pause_s, is_announced = FIRST_PAUSE_S, False
        while found := await self._search(rank):
            now, names = time.monotonic(), ", ".join(sorted({name for name, _ in found.values()})[:NAMES_SHOWN])
            if now >= self._kill_at:
                announce(
                    f"WARNING: processes that {rank.name} has started are killed before they have finished ({names}): "
                    "wait for them in the script, or raise --shutdown-timeout"
                )
                break
            if not is_announced and now >= self._since + QUIET_S:
                is_announced, left_s = True, self._kill_at - now
                announce(f"waiting up to {left_s:.0f} s for processes that {rank.name} has started ({names})")
            if self._signal is not None:
                for pid in {pid for pid, (_, group) in found.items() if group != rank.pid} - signaled:
                    signaled.add(pid)
                    _send(pid, self._signal)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        self._release(rank, kills=bool(found))

    async def _search(self, rank: Child) -> dict[int, tuple[str, int]]:
        """Return a rank's descendants. Search repeatedly before finding none, but only twice if a restart waits."""
        for number in range(SEARCHES):
            found = await asyncio.to_thread(_find, str(self._host.folder.path), rank)
            if found or (number and self._signal is not None):
                return found
            await asyncio.sleep(SEARCH_PAUSE_S if number else FIRST_PAUSE_S)
        return {}

    def _release(self, rank: Child, *, kills: bool) -> None:
        if kills:
            _send(-rank.pid, signal.SIGKILL)
            self._host.supervisor.in_background(orphan_guardian.sweep, str(self._host.folder.path), rank.name)
        self._waits.pop(rank, None)
        self._host.spawner.forget(rank)
        self._gone(rank)


def _find(folder: str, rank: Child) -> dict[int, tuple[str, int]]:
    """Return the name and process group, by PID, of the live processes in a rank's group or with its environment."""
    marked, found = set(orphan_guardian.members(folder, rank.name)), {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError, ValueError):  # it has just exited
            if (group := os.getpgid(pid)) == rank.pid or pid in marked:
                name, _, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").partition("(")[2].rpartition(") ")
                if not rest.startswith(("Z", "X")):
                    found[pid] = name, group
    return found


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(OSError):
        os.kill(pid, number)
