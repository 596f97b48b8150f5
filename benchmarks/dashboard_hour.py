"""Benchmark of the dashboard's memory, CPU and latency after an hour of data from 8 workers at 10 steps/s.

    python benchmarks/dashboard_hour.py [--minutes 60] [--live 30] [--json]

The history is sent faster than real time, and then data is sent at its natural rate. Targets: at most 300 MiB; 10 % of
a core with one viewer and 30 % with ten; and each point reaches a viewer within a second of being produced, which
includes up to one export interval.
"""

import argparse
import fcntl
import json
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.metrics.v1.metrics_pb2 import AGGREGATION_TEMPORALITY_CUMULATIVE
from websockets.sync.client import ClientConnection, connect

from orch_core.contracts.ids import JobName
from orch_dashboard_panel.process import DashboardProcess
from orch_runtime.local import proc

SERVICE = "/opentelemetry.proto.collector.{}.v1.{}Service/Export"
WORKERS = 8
EXPORT_S = 0.5
STEPS_PER_S = 10
GAUGES = ("orch.train.loss", "orch.step.number", "orch.view.number", "orch.view.members", "orch.pass.duration",
          "process.memory.usage", "process.cpu.utilization", "process.thread.count")  # fmt: skip
COUNTERS = ("orch.train.samples", "orch.sync.bytes", "process.cpu.time", "orch.deal.changes")
HISTOGRAMS = ("orch.step.duration", "orch.sync.duration")
PHASES = {"data": 0.005, "forward": 0.02, "backward": 0.04, "sync": 0.02, "wait": 0.005, "optimizer": 0.01}
BUCKETS = 100  # at the SDK's scale
MEMORY_MIB = 300
ONE_VIEWER = 0.10
TEN_VIEWERS = 0.30
VISIBLE_S = 1.0
WATCHED = "metric:orch.train.loss"
TOPICS = f"job,events,alerts,insights,phases,metric:orch.step.number,{WATCHED}"


class Worker:
    """A generator of the OTLP requests that one worker would send."""

    def __init__(self, number: int) -> None:
        self.name = f"w{number}"
        self.step = 0
        self._metrics = ExportMetricsServiceRequest()
        self._spans = ExportTraceServiceRequest()
        of_metrics = self._metrics.resource_metrics.add()
        of_spans = self._spans.resource_spans.add()
        for resource in (of_metrics.resource, of_spans.resource):
            for key, value in {
                "orch.worker": self.name,
                "host.name": "a",
                "service.instance.id": f"{self.name}.1",
            }.items():
                resource.attributes.add(key=key).value.string_value = value
        self._scope = of_metrics.scope_metrics.add()
        self._steps = of_spans.scope_spans.add()
        for name in GAUGES:
            self._scope.metrics.add(name=name).gauge.data_points.add()
        for name in COUNTERS:
            total = self._scope.metrics.add(name=name).sum
            total.is_monotonic = True
            total.aggregation_temporality = AGGREGATION_TEMPORALITY_CUMULATIVE
            total.data_points.add()
        for name in HISTOGRAMS:
            histogram = self._scope.metrics.add(name=name, unit="s").exponential_histogram
            histogram.aggregation_temporality = AGGREGATION_TEMPORALITY_CUMULATIVE
            point = histogram.data_points.add(scale=4)
            point.positive.offset = -BUCKETS
            point.positive.bucket_counts.extend([0] * BUCKETS)

    def export(self, at_s: float) -> tuple[bytes, bytes]:
        """Return serialized metrics and spans for the half second before `at_s`."""
        self._spans_of(at_s)
        at_ns = int(at_s * 1e9)
        for number, metric in enumerate(self._scope.metrics):
            which = metric.WhichOneof("data") or ""
            point = getattr(metric, which).data_points[0]
            point.time_unix_nano = at_ns
            if which == "exponential_histogram":
                point.positive.bucket_counts[self.step * 7 % BUCKETS] += int(STEPS_PER_S * EXPORT_S)
                point.count = self.step
                point.sum = self.step * 0.1
            else:
                point.as_double = self.step + number
        return self._metrics.SerializeToString(), self._spans.SerializeToString()

    def _spans_of(self, at_s: float) -> None:
        del self._steps.spans[:]
        begin = at_s - EXPORT_S
        for _ in range(int(STEPS_PER_S * EXPORT_S)):
            self.step += 1
            for name, lasted in PHASES.items():
                span = self._steps.spans.add(name=name, trace_id=bytes(16), span_id=bytes(8))
                span.start_time_unix_nano = int(begin * 1e9)
                span.end_time_unix_nano = int((begin + lasted) * 1e9)
                span.attributes.add(key="orch.step").value.int_value = self.step
                begin += lasted


class Feed:
    """A sender of all simulated workers' telemetry over one gRPC connection."""

    def __init__(self, address: str, token: str) -> None:
        self._metadata = (("authorization", f"Bearer {token}"),)
        self._channel = grpc.insecure_channel(address.removeprefix("http://"))
        self._calls = [
            self._channel.unary_unary(
                SERVICE.format(kind, service), request_serializer=bytes, response_deserializer=bytes
            )
            for kind, service in (("metrics", "Metrics"), ("trace", "Trace"))
        ]
        self._workers = [Worker(number) for number in range(WORKERS)]

    def send(self, at_s: float) -> None:
        waiting = [
            call.future(body, metadata=self._metadata)
            for worker in self._workers
            for call, body in zip(self._calls, worker.export(at_s), strict=True)
        ]
        for answer in waiting:
            answer.result()

    def live(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            self.send(time.time())
            time.sleep(max(0.0, EXPORT_S - (time.monotonic() - now)))

    def close(self) -> None:
        self._channel.close()


def job_folder(root: Path) -> Path:
    folder = root / "hour"
    folder.mkdir()
    described = {
        "job": "hour",
        "agent_pid": os.getpid(),
        "coordinators": [],
        "token": "t",
        "spec": {},
        "started_at": 0.0,
    }
    (folder / "job.json").write_text(json.dumps(described))
    return folder


def viewers(page: str, count: int) -> Iterator[list[float]]:
    """Connect `count` viewers, and yield a growing list of the delays from export to the first viewer, in seconds."""
    address = page.replace("http", "ws").replace("?", f"api/v1/stream?topics={TOPICS}&")
    delays: list[float] = []
    with ExitStack() as opened:
        for number in range(count):
            socket = opened.enter_context(connect(address, max_size=None))
            threading.Thread(target=watch, args=(socket, delays if number == 0 else []), daemon=True).start()
        yield delays


def watch(socket: ClientConnection, delays: list[float]) -> None:
    newest_s = time.time()
    for frame in socket:
        came_s = time.time()
        told = json.loads(frame)
        if told["topic"] != WATCHED:
            continue
        times = {at_s for series in told["data"] for at_s in series["times"] if at_s > newest_s}
        delays += [came_s - at_s for at_s in times]
        newest_s = max(times, default=newest_s)


def cost(pid: int, feed: Feed, seconds: float) -> float:
    """Send live data for `seconds`, and return the fraction of a core that process `pid` used meanwhile."""
    before_s = cpu_s(pid)
    began = time.monotonic()
    feed.live(seconds)
    return (cpu_s(pid) - before_s) / (time.monotonic() - began)


def cpu_s(pid: int) -> float:
    fields = proc.fields(Path(f"/proc/{pid}/stat").read_bytes())
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--live", type=float, default=30.0, help="seconds per figure: the disk is written every 30")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, (Path(root) / "lock").open("w") as lock:
        folder = job_folder(Path(root))
        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # as a living agent does
            found = measure(DashboardProcess(JobName("hour"), folder, 0), given.minutes * 60, given.live)
    print(json.dumps(found, indent=2) if given.json else "\n".join(f"{key}: {value}" for key, value in found.items()))
    costs = found["core_by_viewers"]
    if (
        found["memory_mib"] > MEMORY_MIB
        or costs[1] > ONE_VIEWER
        or costs[10] > TEN_VIEWERS
        or found["visible_p95_s"] > VISIBLE_S
    ):
        raise SystemExit("more than wanted")


def measure(dashboard: DashboardProcess, history_s: float, live_s: float) -> dict[str, Any]:
    dashboard.start()
    page = dashboard.addresses["visit"]
    feed = Feed(dashboard.receiver(), dashboard.addresses["token"])
    pid = int(dashboard.addresses["pid"])
    try:
        began = time.monotonic()
        start_s = time.time() - history_s
        for tick in range(int(history_s / EXPORT_S)):
            feed.send(start_s + tick * EXPORT_S)
        said = f"sent {history_s / 60:.0f} min in {time.monotonic() - began:.0f} s"
        print(said, file=sys.stderr, flush=True)
        figures = {}
        delays = []
        for count in (0, 1, 10):
            for seen in viewers(page, count):
                figures[count] = cost(pid, feed, live_s)
                delays += seen
            print(f"{count:3} viewers: {figures[count]:6.1%} of a core", file=sys.stderr, flush=True)
        visible_s = EXPORT_S + statistics.quantiles(delays, n=20)[-1]
        return {
            "version": 1,
            "cores": os.cpu_count(),
            "minutes": history_s / 60,
            "core_by_viewers": {count: round(share, 3) for count, share in figures.items()},
            "sent_to_received_median_s": round(statistics.median(delays), 2),
            "visible_p95_s": round(visible_s, 2),
            "memory_mib": round(resident_mib(pid)),
        }
    finally:
        feed.close()
        dashboard.close()


if __name__ == "__main__":
    main()
