"""A real dashboard for a simulated job with eight workers on each of many hosts.

    python plugins/dashboard_panel/tests/large_job.py [--port 8090] [--workers 1024]

The requests come from the agent's own export code and the OTLP encoders. That is too slow for all hosts at once, so
each host's requests are made once, and then sent again and again with new times and totals.

The workers of node3 are dead, w42 is slow, w50 is often restarted, and w57 is joining.
"""

import argparse
import asyncio
import json
import math
import os
import random
import tempfile
import time
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from opentelemetry.exporter.otlp.proto.common.metrics_encoder import encode_metrics
from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.sdk.metrics import Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, MetricsData
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation

from event_log import EventLog
from orch_core import telemetry, telemetry_sampling
from orch_core.contracts.exporter import ProcessResource
from orch_dashboard_panel import receiver
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.server import Settings, end_with_signals, serve_board, set_when_stdin_closes
from orch_runtime.agent.report.journal_export import JournalExport, _Journal
from orch_runtime.local.step_journal import BACKWARD, DATA, FORWARD, OPTIMIZER, SYNC, StepRecord
from orch_telemetry_otlp import gpu_metrics, system_metrics
from orch_telemetry_otlp.encoding import SpanEncoder
from orch_telemetry_otlp.exporter import resource_of
from orch_telemetry_otlp.worker_metrics import WorkerMetrics

PER_HOST, DEAD_HOST, SLOW, RESTARTED, JOINING = 8, 3, 42, 50, 57
TICK_S = 0.5  # between two exports, and the duration of a step
STEPS, SAMPLES = 20, 32  # in the recorded requests; per worker and step
SIGNALS = {signal.name: signal for signal in receiver.SIGNALS}
GPUS = SimpleNamespace(
    NVMLError=RuntimeError,
    nvmlDeviceGetCount=lambda: PER_HOST,
    nvmlDeviceGetHandleByIndex=str,
    nvmlDeviceGetUUID=str,
    nvmlDeviceGetName=lambda _: "NVIDIA H200",
    nvmlDeviceGetUtilizationRates=lambda gpu: SimpleNamespace(gpu=80 + int(gpu)),
    nvmlDeviceGetMemoryInfo=lambda gpu: SimpleNamespace(used=(38 + int(gpu)) << 30, total=140 << 30),
)


class LargeJob(Job):
    """A fake `Job` that sends its telemetry to a board as serialized OTLP requests."""

    def begin(self, board: DashboardState, workers: int, began_s: float, *, sampled: bool = True) -> None:
        """Record the requests of a job that began at `began_s`. Without `sampled`, all workers send everything."""
        self.board, self._began_s, self._ticks, self._random = board, began_s, 0, random.Random(7)
        self.sent_bytes, self.ingest_s = 0, 0.0  # the latter is CPU time
        self._rows = [_row(index) for index in range(workers)]
        self.members = [row for row in self._rows if row["state"] == "member"]
        with (
            patch.object(telemetry_sampling, "_workers", workers),
            patch.object(telemetry_sampling, "LARGE_JOB", telemetry_sampling.LARGE_JOB if sampled else workers),
        ):
            self._requests = [*_coordinators(self.members, workers)]
            for host in dict.fromkeys(row["host"] for row in self.members):
                self._requests += _host(host, [row for row in self.members if row["host"] == host], len(self.members))
        self.status = self._status()

    @property
    def now_s(self) -> float:
        """The time up to which telemetry has been sent."""
        return self._began_s + self._ticks * TICK_S

    def tick(self) -> None:
        """Make one more step, and send the requests that are due."""
        self._ticks += 1
        for index, (signal, every_s, recorded) in enumerate(self._requests):
            if (self._ticks + index) % round(every_s / TICK_S) == 0:
                request = type(recorded)()
                request.CopyFrom(recorded)
                (self._renew_metrics if signal == "metrics" else self._renew_spans)(request)
                body, began = request.SerializeToString(), time.process_time()
                receiver.ingest(self.board.intake, SIGNALS[signal], body)
                self.sent_bytes, self.ingest_s = (
                    self.sent_bytes + len(body),
                    self.ingest_s + time.process_time() - began,
                )
        if self._ticks == STEPS:
            self._lose_host()
        self.status = self._status()

    async def watch(self) -> None:
        while True:
            if self.now_s + TICK_S <= time.time():
                self.tick()
            await asyncio.sleep(max(0.0, self.now_s + TICK_S - time.time()))

    def _renew_metrics(self, request: Any) -> None:
        scale, noise = self._ticks / STEPS, self._random.gauss
        for metric in (m for of in request.resource_metrics for scope in of.scope_metrics for m in scope.metrics):
            data = getattr(metric, shape := metric.WhichOneof("data"))
            for point in data.data_points:
                point.start_time_unix_nano, point.time_unix_nano = int(self._began_s * 1e9), int(self.now_s * 1e9)
                if shape == "exponential_histogram":
                    point.positive.bucket_counts[:] = [
                        math.ceil(count * scale) for count in point.positive.bucket_counts
                    ]
                    point.count, point.sum = sum(point.positive.bucket_counts), point.sum * scale
                elif shape == "sum" and data.is_monotonic:
                    point.as_double = (2e9 if "system" in metric.name else point.as_double or point.as_int) * scale
                elif metric.name == "orch.step.number":
                    point.as_int = self._ticks
                elif metric.name == "orch.train.loss":
                    point.as_double = 1.2 + 2.2 * 0.998**self._ticks
                elif metric.name.endswith((".utilization", ".age")):
                    point.as_double = abs(noise(0.7 if "gpu" in metric.name else 0.4, 0.05))

    def _renew_spans(self, request: Any) -> None:
        spans = [span for of in request.resource_spans for scope in of.scope_spans for span in scope.spans]
        shift_ns = int(self.now_s * 1e9) - max(span.end_time_unix_nano for span in spans)
        for span in spans:
            span.start_time_unix_nano += shift_ns
            span.end_time_unix_nano += shift_ns
            span.attributes[0].value.int_value = self._ticks

    def _lose_host(self) -> None:
        lost, members = [row for row in self._rows if row["state"] == "gone"], [row["id"] for row in self.members]
        everybody = (*members, *(row["id"] for row in lost))
        self._log.add(self._began_s, "view", "view 1", view=1, cause="start", workers=everybody)
        self._log.add(self._began_s, "first-step", "training began")
        for row in lost:
            text = f"{row['id']} {row['doing']}"
            self._log.add(self.now_s, "died", text, worker=row["id"], host=row["host"], cause="host")
        self._log.add(self.now_s, "view", "view 2", view=2, cause="death", workers=tuple(members))

    @cached_property
    def _log(self) -> EventLog:
        return EventLog(self.board.store, self._began_s)

    def _status(self) -> dict[str, Any]:
        reason = "; ".join(f"{row['id']} {row['doing']}" for row in self._rows if row["state"] == "gone")
        members = [{"worker": row["id"], "address": ""} for row in self.members]
        return {
            "version": 1, "job": self.name, "status": "running", "step": self._ticks, "steps_per_s": 1 / TICK_S,
            "samples_per_s": SAMPLES * len(members) / TICK_S,
            "view": {"number": 2, "members": members, "cause": "death", "reason": reason, "at_s": 0.0},
            "workers": [row | {"step": self._ticks if row["state"] == "member" else None} for row in self._rows],
            "coordinators": [{"id": f"c{i}", "role": "follower" if i else "leader"} for i in range(3)],
            "leader": "c0", "term": 1, "quorum": True, "stale": False, "wanted": len(self._rows), "partitions": [],
            "started_at": self._began_s, "lost_steps": 0, "leader_changes": 0,
            **self._log.status(self.now_s, self._ticks),
        }  # fmt: skip


def _row(index: int) -> dict[str, Any]:
    state = "gone" if index // PER_HOST == DEAD_HOST else "starting" if index == JOINING else "member"
    pass_ms = (1.7 if index == SLOW else random.Random(index).uniform(0.97, 1.03)) * 200 * (state == "member")
    return {
        "id": f"w{index}.{4 if index == RESTARTED else 1}", "pid": 4000 + index, "host": f"node{index // PER_HOST}",
        "state": state, "shards": [index] * (state == "member"), "pass_ms": pass_ms, "unreachable": [], "reached": [],
        "doing": "was killed by signal 9" if state == "gone" else "",
    }  # fmt: skip


def _reader() -> InMemoryMetricReader:
    return InMemoryMetricReader(preferred_aggregation={Histogram: ExponentialBucketHistogramAggregation()})


def _step(row: dict[str, Any], step: int, whole_s: float) -> StepRecord:
    pass_s = row["pass_ms"] / 1000
    begins = {DATA: 0.0, FORWARD: 0.02, BACKWARD: 0.02 + pass_s / 3, SYNC: 0.02 + pass_s, OPTIMIZER: whole_s - 0.03}
    marks = tuple((phase, int(at_s * 1e9)) for phase, at_s in begins.items())
    waits = ((marks[3][1], int(0.37e9)),)
    return StepRecord(step, row["id"] == "w0.1", 2.0, SAMPLES, 10**9, pass_s, marks, waits, int(whole_s * 1e9))


def _host(host: str, rows: list[dict[str, Any]], members: int) -> Iterator[tuple[str, float, Any]]:
    """Yield the signal, the interval and the content of each request that the agent of a host sends."""
    agent, journals = (
        ProcessResource("demo", f"agent-{host}", "agent", host),
        JournalExport("demo", 0.0, includes_ring=False),
    )
    speakers = WorkerMetrics(lambda sender: resource_of(agent, sender), _reader, clock=lambda: 0.0)
    speakers.collect()  # from now on, only the sampled workers are due
    open_journals = [_Journal(None, SimpleNamespace(view=(2, members))) for _ in rows]

    def export(steps: dict[int, float]) -> list[telemetry.PastSpan]:
        records = [
            (journal, telemetry.Sender(row["id"], os.getpid()), [_step(row, *step) for step in steps.items()])
            for journal, row in zip(open_journals, rows, strict=True)
        ]
        return journals._export(records, speakers)

    export({step: TICK_S * (30 if step == 1 else 1) for step in range(1, STEPS)})  # one slow step widens the histograms
    if spans := export({STEPS: TICK_S}):
        yield "traces", TICK_S, SpanEncoder(lambda sender: resource_of(agent, sender), encode_spans)(spans)
    if often := speakers.collect():
        yield "metrics", TICK_S, encode_metrics(MetricsData(often))
    own = _reader()
    meter = MeterProvider([own], resource_of(agent), shutdown_on_exit=False).get_meter(telemetry.SCOPE)
    system_metrics.observe_process(meter)
    system_metrics.observe_host(meter)
    gpu_metrics.observe_gpus(meter, lambda: GPUS)
    known = [one.resource for one in often]
    rarely = [one for one in speakers.collect(everything=True) if one.resource not in known]
    every_s = telemetry_sampling.BRIEF_INTERVAL_S if telemetry_sampling.is_large() else 3.0
    yield "metrics", every_s, encode_metrics(MetricsData([*own.get_metrics_data().resource_metrics, *rarely]))


def _coordinators(members: list[dict[str, Any]], wanted: int) -> Iterator[tuple[str, float, Any]]:
    for index in range(3):
        reader, process = _reader(), ProcessResource("demo", f"c{index}", "coordinator", f"node{index}")
        meter = MeterProvider([reader], resource_of(process), shutdown_on_exit=False).get_meter(telemetry.SCOPE)
        meter.create_gauge("orch.raft.term", "{term}").set(1)
        meter.create_gauge("orch.raft.quorum", "1").set(1)
        if index == 0:
            telemetry.ViewInstruments(meter).wanted.set(wanted)
            ages = meter.create_gauge("orch.worker.heartbeat.age", "s")
            for row in members:
                ages.set(0.1, {"orch.worker": row["id"]})
        yield "metrics", 3.0, encode_metrics(reader.get_metrics_data())


async def played(folder: Path, workers: int, seconds: float, *, sampled: bool = True) -> LargeJob:
    """Return a job whose board has received its last `seconds`, and whose clock is the time of the newest step."""
    await asyncio.to_thread(folder.mkdir)
    described = {"job": "demo", "agent_pid": os.getpid(), "coordinators": [], "token": "synthetic"}
    described |= {"spec": {"name": "demo"}, "started_at": time.time() - seconds}
    (folder / "job.json").write_text(json.dumps(described))
    job = LargeJob(folder)
    board = DashboardState(job, clock=lambda: job.now_s if hasattr(job, "board") else time.time() - seconds)
    job.begin(board, workers, time.time() - seconds, sampled=sampled)
    for tick in range(round(seconds / TICK_S)):
        job.tick()
        if board.is_large and tick % 4 == 0:
            board.summaries.record(job.now_s, len(job.members))
    return job


async def _serve(root: Path, port: int, workers: int, history_s: float) -> None:
    job = await played(root / "demo", workers, history_s)
    ended = asyncio.Event()
    end_with_signals(ended)
    set_when_stdin_closes(ended)
    settings = Settings(job.folder, port=port)
    await serve_board(job.board, settings, lambda addresses: print(addresses.visit, flush=True), ended)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--workers", type=int, default=1024, help="64 and more")
    parser.add_argument("--history", type=float, default=60.0, help="seconds")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(_serve(Path(root), given.port, given.workers, given.history))


if __name__ == "__main__":
    main()
