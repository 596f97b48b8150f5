"""Resource usage metrics of processes and of the host, named by OpenTelemetry's semantic conventions.

Values are read on demand, at each export. In a container with limits, the host's CPUs and memory are those that the
container may use.
"""

import math
import os
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import psutil
from opentelemetry.metrics import CallbackOptions, Meter, Observation

from orch_core.telemetry import cgroups

LOOPBACK = "lo"
FRESH_S = 0.1  # how long /proc/PID/stat is cached, so that one export reads it once
PAGE = os.sysconf("SC_PAGE_SIZE")
TICKS_PER_S = os.sysconf("SC_CLK_TCK")

Read = Callable[[], Iterable[Observation]]


def observe_process(meter: Meter, pid: int | None = None, others: Sequence[int] = ()) -> None:
    """Register CPU, uptime, memory and thread metrics for the process `pid` (None: the current process).

    The CPU time, memory and threads of the processes `others` are added to its own.
    """
    try:
        process = Process(os.getpid() if pid is None else pid, others)
        utilization = Utilization(process)
    except psutil.Error, OSError:
        return  # it has ended
    meter.create_observable_gauge(
        "process.cpu.utilization", [_safe(utilization)], "1", "Share of the CPUs that it may use"
    )
    meter.create_observable_counter(
        "process.cpu.time", [_safe(lambda: [Observation(process.cpu_s())])], "s", "Its CPU time"
    )
    meter.create_observable_gauge(
        "process.uptime",
        [_safe(lambda: [Observation(time.time() - process.began_s)])],
        "s",
        "Since its start: it falls where a process has taken another one's place",
    )
    meter.create_observable_up_down_counter(
        "process.memory.usage", [_safe(lambda: [Observation(process.memory())])], "By", "Its resident memory"
    )
    meter.create_observable_up_down_counter(
        "process.thread.count", [_safe(lambda: [Observation(process.threads())])], "{thread}", "Its threads"
    )


def observe_host(meter: Meter) -> None:
    """Register CPU, memory, network and disk metrics for this host. Only the host's agent calls this."""
    meter.create_observable_gauge(
        "system.cpu.utilization",
        [_safe(_HostUtilization())],
        "1",
        "Share of this host's CPUs that is busy",
    )
    meter.create_observable_up_down_counter(
        "system.memory.usage", [_safe(_memory_usage)], "By", "Memory of this host, by what it is"
    )
    meter.create_observable_gauge(
        "system.memory.utilization",
        [_safe(_memory_utilization)],
        "1",
        "Share of this host's memory that is in use",
    )
    meter.create_observable_counter(
        "system.network.io", [_safe(_network)], "By", "Bytes over this host's interfaces, loopback left out"
    )
    meter.create_observable_counter("system.disk.io", [_safe(_disk)], "By", "Bytes to and from this host's disks")


class Process:
    """A reader of a process's /proc/PID/stat (see proc(5)) that reads the file once per export.

    It must be cheap: an agent measures each worker twice per second, on the cores that train.
    """

    def __init__(self, pid: int, others: Sequence[int] = ()) -> None:
        """Look up the process `pid`. Raises psutil.Error if it does not exist; the other methods raise OSError."""
        self.pid = pid
        self.began_s = psutil.Process(pid).create_time()
        self._pids = (pid, *others)
        self._stats = list[list[bytes]]()
        self._read_at = -math.inf

    def cpu_s(self) -> float:
        return (self._sum(11) + self._sum(12)) / TICKS_PER_S

    def threads(self) -> int:
        return self._sum(17)

    def memory(self) -> int:
        return self._sum(21) * PAGE

    def _sum(self, field: int) -> int:
        """Return the sum of a cached field of /proc/PID/stat, counted from the state: the name may contain spaces."""
        if time.monotonic() - self._read_at > FRESH_S:
            self._stats = [Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split() for pid in self._pids]
            self._read_at = time.monotonic()
        return sum(int(stat[field]) for stat in self._stats)


class Utilization:
    """A callable that reports a process's CPU utilization since the previous call.

    The first call covers the time since the process started, because CPU time has a resolution of only 10 ms.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._cpus = min(len(os.sched_getaffinity(process.pid)), cgroups.cpus())
        self._before = (time.monotonic() - (time.time() - process.began_s), 0.0)

    def __call__(self) -> Iterable[Observation]:
        now = (time.monotonic(), self._process.cpu_s())
        passed = now[0] - self._before[0]
        spent = now[1] - self._before[1]
        self._before = now
        return [Observation(spent / passed / self._cpus if passed > 0 else 0.0)]


class _HostUtilization:
    """A callable that reports the CPU utilization of the host, or of the container, since the previous call."""

    def __init__(self) -> None:
        psutil.cpu_percent()  # the first call only sets the baseline
        self._before = (time.monotonic(), cgroups.cpu_time_s())

    def __call__(self) -> Iterable[Observation]:
        (then, before) = self._before
        (now, spent) = (time.monotonic(), cgroups.cpu_time_s())
        self._before = (now, spent)
        if before is None or spent is None:
            return [Observation(psutil.cpu_percent() / 100)]
        return [Observation((spent - before) / (now - then) / cgroups.cpus() if now > then else 0.0)]


def _memory() -> tuple[int, int]:
    """Return the used and the total memory in bytes, of the container if it has a limit and otherwise of the host."""
    host = psutil.virtual_memory()
    used = cgroups.memory_used()
    return (host.total - host.available, host.total) if used is None else (used, cgroups.memory_limit())


def _memory_usage() -> Iterable[Observation]:
    used, total = _memory()
    yield Observation(used, {"system.memory.state": "used"})
    yield Observation(total - used, {"system.memory.state": "free"})


def _memory_utilization() -> Iterable[Observation]:
    used, total = _memory()
    yield Observation(used / total)


def _network() -> Iterable[Observation]:
    interfaces = {name: io for name, io in psutil.net_io_counters(pernic=True).items() if name != LOOPBACK}
    yield Observation(sum(io.bytes_recv for io in interfaces.values()), {"network.io.direction": "receive"})
    yield Observation(sum(io.bytes_sent for io in interfaces.values()), {"network.io.direction": "transmit"})


def _disk() -> Iterable[Observation]:
    disks = psutil.disk_io_counters()
    if disks is not None:
        yield Observation(disks.read_bytes, {"disk.io.direction": "read"})
        yield Observation(disks.write_bytes, {"disk.io.direction": "write"})


def _safe(read: Read) -> Callable[[CallbackOptions], Iterable[Observation]]:
    """Wrap `read` as a metric callback that reports nothing on errors, as in a container without /proc/diskstats."""

    def observe(_: CallbackOptions) -> Iterable[Observation]:
        try:
            return list(read())
        except psutil.Error, OSError, RuntimeError:
            return []

    return observe
