"""Benchmark of the data points per second that the dashboard ingests over OTLP/gRPC (target: 20,000).

    python benchmarks/dashboard_ingest.py [--points 100] [--seconds 4] [--json]

The client runs in another process. The same requests are also ingested without the network, to separate the cost of the
store from that of gRPC.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import secrets
import time
from multiprocessing.synchronize import Event

import grpc
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.receiver import serve_grpc
from orch_dashboard_panel.store import Store
from orch_dashboard_panel.tokens import SENDER_HEADER, Tokens

METHOD = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export"
WANTED_PER_S = 20_000
INTERVAL_NS = 500_000_000


def request(worker: int, tick: int, points: int) -> bytes:
    made = ExportMetricsServiceRequest()
    resource = made.resource_metrics.add()
    resource.resource.attributes.add(key="orch.worker").value.string_value = f"w{worker}"
    scope = resource.scope_metrics.add()
    for number in range(points):
        metric = scope.metrics.add(name=f"bench.metric.{number}", unit="s")
        metric.gauge.data_points.add(time_unix_nano=10**18 + tick * INTERVAL_NS, as_double=number + tick)
    return made.SerializeToString()


def send(port: int, token: str, points: int, seconds: float, started: Event) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        export = channel.unary_unary(METHOD, request_serializer=bytes, response_deserializer=bytes)
        started.set()
        end = time.monotonic() + seconds
        tick = 0
        while time.monotonic() < end:
            tick += 1
            bodies = [request(worker, tick, points) for worker in range(8)]
            for call in [export.future(body, metadata=((SENDER_HEADER, token),)) for body in bodies]:
                call.result()


async def over_grpc(points: int, seconds: float) -> tuple[float, float]:
    """Return the points ingested per second of wall time and per second of this process's CPU time."""
    store = Store()
    tokens = Tokens(secrets.token_hex(16))
    server, port = await serve_grpc(OtlpIngester(store), "127.0.0.1:0", tokens)
    processes = multiprocessing.get_context("spawn")
    started = processes.Event()
    client = processes.Process(target=send, args=(port, tokens.sender, points, seconds, started))
    client.start()
    await asyncio.to_thread(started.wait)
    began = time.monotonic()
    cpu = time.process_time()
    before = store.counts["points"]
    await asyncio.to_thread(client.join)
    taken = store.counts["points"] - before
    wall_s = time.monotonic() - began
    cpu_s = time.process_time() - cpu
    await server.stop(grace=0.2)
    return taken / wall_s, taken / cpu_s


def without_network(points: int) -> float:
    bodies = [request(worker, tick, points) for tick in range(1, 1 + 200_000 // points // 8) for worker in range(8)]
    intake = OtlpIngester(Store())
    began = time.process_time()
    for body in bodies:
        intake.metrics(ExportMetricsServiceRequest.FromString(body))
    return len(bodies) * points / (time.process_time() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--points", type=int, default=100, help="data points per request")
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    wall, cpu = asyncio.run(over_grpc(options.points, options.seconds))
    alone = without_network(options.points)
    if options.json:
        found = {"points_per_s": wall, "points_per_cpu_s": cpu, "points_per_cpu_s_without_network": alone}
        result = {"version": 1, "cores": os.cpu_count(), "wanted_points_per_s": WANTED_PER_S}
        print(json.dumps(result | {name: round(value) for name, value in found.items()}, indent=2))
    else:
        print(f"without network: {alone:12,.0f} points/s of CPU time")
        print(f"OTLP/gRPC:       {wall:12,.0f} points/s, {cpu:,.0f} points/s of CPU time (wanted: {WANTED_PER_S:,})")
    if wall < WANTED_PER_S:
        raise SystemExit("too slow")


if __name__ == "__main__":
    main()
