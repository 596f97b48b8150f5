"""Tests of the exporter in a subprocess: delivery, overhead and shutdown."""

import json
import os
import subprocess
import sys
import time

import pytest

from orch_core import telemetry
from tests.support.otlp_receiver import Receiver

PROGRAM = """
import json, logging, os, random, sys, time
logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
from orch_core import plugins, telemetry
from orch_core.contracts.job import JobSpec
from orch_core.contracts.ids import JobName
from orch_telemetry_otlp import settings

settings.INTERVAL_MS = 500  # tests wait for rounds of exports
SET_UP
random.seed(5)
before = random.getstate()
spec = JobSpec(JobName("digits"), telemetry="otlp")
exporter = plugins.make_exporter(spec, sys.argv[1], sys.argv[2])
with plugins.exporting(exporter, flush_s):
    trace = telemetry.trace_of(telemetry.RECOVERY, "digits", 1.0, 2)
    telemetry.past_span(telemetry.RECOVERY, 1_000, 2_000, trace=trace, span_id=trace.root, attributes={"view": 2})
    with telemetry.span(telemetry.ELECTION, term=3):
        telemetry.RAFT_TERM.set(3)
        telemetry.RAFT_COMMIT_DURATION.record(0.25)
    telemetry.event("view", "view 2", at_s=3.5, number=1)
    BODY
    began = time.monotonic()
closing_s = time.monotonic() - began
print(json.dumps({"closing_s": closing_s, "closed_at": time.time(), "untouched": random.getstate() == before}))
"""
PATIENT = "flush_s = settings.TIMEOUT_S = 50"  # for tests of what arrives, which must pass on a busy machine
DEFAULT_LIMITS = "flush_s = plugins.FLUSH_S"

pytestmark = pytest.mark.slow


def run(environment, body="pass", process="w1.2", role="worker", check=True, set_up=PATIENT):
    env = {key: value for key, value in os.environ.items() if not key.startswith("OTEL_")} | environment
    program = PROGRAM.replace("SET_UP", set_up).replace("BODY", body.replace("\n", "\n    "))
    done = subprocess.run(
        [sys.executable, "-c", program, process, role], env=env, capture_output=True, text=True, timeout=60, check=False
    )
    assert not check or done.returncode == 0, done.stderr
    said = json.loads(done.stdout.splitlines()[-1]) if done.stdout else {"closed_at": 0.0}
    return said | {"log": done.stderr, "code": done.returncode, "ending_s": time.time() - said["closed_at"]}


@pytest.fixture(params=["grpc", "http/protobuf"])
def protocol(request):
    return request.param


def test_metrics_spans_and_events_arrive_with_who_sent_them(protocol):
    """OTLP metrics exporter: the default histogram aggregation is `explicit_bucket_histogram`."""
    with Receiver() as receiver:
        said = run(receiver.environment(protocol))
    assert said["untouched"]
    spans = {span.name: span for span in receiver.spans}
    assert spans.keys() == {"recovery", "election"}
    assert spans["recovery"].parent == "" and spans["recovery"].attributes == {"orch.view": 2}
    assert (spans["recovery"].start_ns, spans["recovery"].end_ns) == (1_000, 2_000)
    points = {point.name: point for point in receiver.points}
    assert points["orch.raft.term"].value == 3
    assert points["orch.raft.commit.duration"].kind == "histogram"
    assert "orch.telemetry.dropped" in points
    assert not [name for name in points if name.startswith(("system.", "process."))]  # its agent measures them
    [event] = receiver.events
    assert (event.name, event.text, event.at_ns) == ("orch.view", "view 2", 3_500_000_000)
    for resource in (spans["recovery"].resource, spans["election"].resource, event.resource):
        assert resource["service.name"] == "orch"
        assert resource["service.instance.id"] == "digits/w1.2"
        assert (resource["orch.job"], resource["orch.role"], resource["orch.place"]) == ("digits", "worker", "w1")


def test_the_agent_measures_its_host_and_its_workers_and_speaks_for_them():
    """A worker's metrics are exported while it runs, and once more after it exits."""
    body = """
import subprocess
sleeper = subprocess.Popen(["sleep", "60"])
sender, rounds = telemetry.Sender("w1.1", sleeper.pid), []

def tell():
    if not rounds:
        rounds.append(telemetry.WorkerInstruments(telemetry.speakers().meter_for(sender)))
    elif len(rounds) == 3:
        sleeper.kill()
        sleeper.wait()
        telemetry.speakers().forget(sender)
    if len(rounds) <= 3:
        rounds[0].train_samples.add(8)
        rounds[0].step_number.set(len(rounds))
    rounds.append(None)
    return []

telemetry.add_source(tell)
deadline = time.monotonic() + 20
while len(rounds) < 7:
    assert time.monotonic() < deadline
    time.sleep(0.01)
"""
    with Receiver() as receiver:
        run(receiver.environment("grpc") | {"OTEL_METRIC_EXPORT_INTERVAL": "20"}, body, process="agent", role="agent")
    names = receiver.metric_names()
    assert {"system.cpu.utilization", "system.memory.usage", "system.network.io"} <= names
    told = {who: [p for p in receiver.points if p.resource["orch.process"] == who] for who in ("agent", "w1.1")}
    assert {"process.cpu.time", "process.memory.usage"} <= {p.name for p in told["agent"]}
    assert {"process.cpu.time", "process.memory.usage"} <= {p.name for p in told["w1.1"]}
    assert [p.value for p in told["w1.1"] if p.name == "orch.train.samples"] == [8, 16, 24]
    assert {p.resource["orch.place"] for p in told["w1.1"]} == {"w1"}
    assert len({p.resource["process.pid"] for p in told["w1.1"] + told["agent"]}) == 2


def test_the_standard_variables_win():
    told = {
        "OTEL_SERVICE_NAME": "mine",
        "OTEL_RESOURCE_ATTRIBUTES": "deployment.environment=test",
        "OTEL_TRACES_SAMPLER": "always_off",
        "OTEL_LOGS_EXPORTER": "none",
        "OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION": "base2_exponential_bucket_histogram",
    }
    with Receiver() as receiver:
        run(receiver.environment("http/protobuf") | told | {"OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"})
    assert receiver.spans == [] and receiver.events == []
    points = {point.name: point for point in receiver.points}
    assert points["orch.raft.commit.duration"].kind == "exponential_histogram"
    assert points["orch.raft.term"].resource["service.name"] == "mine"
    assert points["orch.raft.term"].resource["deployment.environment"] == "test"


WAIT_FOR_ROUNDS = """
deadline = time.monotonic() + 20
while exporter._loop.rounds < 2:
    assert time.monotonic() < deadline
    time.sleep(0.01)
"""


@pytest.mark.parametrize("takes", ["trace", "metrics", "logs"])
def test_a_receiver_gets_what_it_takes_whatever_else_it_refuses(protocol, takes):
    """Jaeger and Tempo take traces only. OTLP, "Failures": the client "MUST drop" what is refused for good."""
    with Receiver(takes=[takes]) as receiver:
        said = run(receiver.environment(protocol), WAIT_FOR_ROUNDS, process="agent", role="agent")
    got = {"trace": receiver.spans, "metrics": receiver.points, "logs": receiver.events}
    assert [name for name, found in got.items() if found] == [takes]
    refused = {"trace": "traces", "metrics": "metrics", "logs": "logs"}
    del refused[takes]
    assert said["log"].count("event=telemetry-refused") == 2
    assert all(f"event=telemetry-refused signal={signal} " in said["log"] for signal in refused.values())


def test_signals_may_have_receivers_of_their_own(free_port):
    """An unreachable receiver for one signal does not delay the other signals."""
    with Receiver() as receiver:
        told = receiver.environment("grpc") | {
            "OTEL_EXPORTER_OTLP_METRICS_ENDPOINT": f"http://127.0.0.1:{free_port}",
            "OTEL_EXPORTER_OTLP_LOGS_ENDPOINT": f"http://127.0.0.1:{receiver.http_port}/v1/logs",
            "OTEL_EXPORTER_OTLP_LOGS_PROTOCOL": "http/protobuf",
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "",
            "OTEL_EXPORTER_OTLP_METRICS_TIMEOUT": "300",
        }
        run(told, WAIT_FOR_ROUNDS)
    assert {span.name for span in receiver.spans} == {"recovery", "election"}
    assert (len(receiver.events), receiver.points) == (1, [])


def test_empty_variables_and_none_are_understood(protocol):
    """The SDK's exporters would fail on some of these values."""
    names = ["TIMEOUT", "TRACES_TIMEOUT", "TRACES_COMPRESSION", "INSECURE", "METRICS_ENDPOINT", "LOGS_CERTIFICATE"]
    told = {f"OTEL_EXPORTER_OTLP_{name}": "" for name in names} | {"OTEL_EXPORTER_OTLP_COMPRESSION": "none"}
    told |= {"OTEL_TRACES_SAMPLER": "", "OTEL_METRICS_EXEMPLAR_FILTER": "", "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT": ""}
    with Receiver() as receiver:
        run(receiver.environment(protocol) | told)
    assert receiver.spans and receiver.points and receiver.events


def test_a_certificate_that_is_not_there_costs_the_job_nothing(tmp_path):
    told = {"ENDPOINT": "https://127.0.0.1:9", "LOGS_CERTIFICATE": str(tmp_path / "none.pem"), "TIMEOUT": "100"}
    said = run({f"OTEL_EXPORTER_OTLP_{name}": value for name, value in told.items()})
    assert said["log"].count("event=telemetry-certificate") == 1


def test_a_proxy_is_not_asked_for_this_host(protocol, free_port):
    nobody = f"http://127.0.0.1:{free_port}"
    with Receiver() as receiver:
        run(receiver.environment(protocol) | {"http_proxy": nobody, "https_proxy": nobody, "no_proxy": ""})
    assert receiver.spans and receiver.points and receiver.events


def test_a_gauge_that_nobody_measures_any_more_ends():
    body = """
deadline = time.monotonic() + 20
while exporter._loop._reader is None or exporter._loop.rounds < 3:
    assert time.monotonic() < deadline
    time.sleep(0.01)
"""
    with Receiver() as receiver:
        run(
            receiver.environment("grpc") | {"OTEL_METRIC_EXPORT_INTERVAL": "20"}, body, process="c0", role="coordinator"
        )
    assert len([point for point in receiver.points if point.name == "orch.raft.term"]) == 1
    assert len([point for point in receiver.points if point.name == "process.cpu.time"]) >= 3


def test_a_process_in_which_nothing_happens_measures_itself_seldom():
    body = """
deadline = time.monotonic() + 20
def wait(rounds):
    rounds += exporter._loop.rounds
    while exporter._loop.rounds < rounds:
        assert time.monotonic() < deadline
        time.sleep(0.01)
wait(5)
telemetry.RAFT_TERM.set(4)
telemetry.hurry()
wait(2)
"""
    set_up = f"{PATIENT}; settings.CALM_METRICS_MS = 600_000"
    with Receiver() as receiver:
        run(receiver.environment("grpc"), body, process="c0", role="coordinator", set_up=set_up)
    assert [point.value for point in receiver.points if point.name == "orch.raft.term"] == [3, 4]
    assert len([point for point in receiver.points if point.name == "process.cpu.time"]) <= 4  # of more than 8 rounds


@pytest.mark.clock
def test_a_receiver_that_hangs_does_not_hold_up_the_end(protocol):
    body = "while not exporter._loop._due['metrics']: time.sleep(0.01)"
    with Receiver(answers=False) as receiver:
        said = run(receiver.environment(protocol), body, set_up=DEFAULT_LIMITS)
    assert receiver.requests >= 1
    assert said["closing_s"] < 0.7
    assert said["ending_s"] < 1.5  # includes the interpreter's shutdown
    assert said["untouched"]


@pytest.mark.clock
def test_a_receiver_that_is_not_there_is_named_once_and_costs_nothing(protocol):
    """Retries have a jitter, so this is where the SDK would have drawn from the script's random numbers."""
    body = """
deadline = time.monotonic() + 20
while exporter._loop.failures < 2:
    assert time.monotonic() < deadline
    time.sleep(0.01)
"""
    nowhere = {"OTEL_EXPORTER_OTLP_PROTOCOL": protocol, "OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:9"}
    nowhere["OTEL_EXPORTER_OTLP_TIMEOUT"] = "1300"
    said = run(nowhere, body, process="agent", role="agent", set_up=DEFAULT_LIMITS)
    assert said["log"].count("event=telemetry-unreachable") == 1
    assert said["log"].count("WARNING") == 1, said["log"]
    assert said["closing_s"] < 0.7
    assert said["ending_s"] < 1.5  # includes the interpreter's shutdown
    assert said["untouched"]


def test_what_waited_for_a_receiver_comes_when_it_is_there(free_port, pytestconfig):
    """Spans and events stay queued, up to the limit, while the receiver is unreachable."""
    body = f"""
import threading
deadline = time.monotonic() + 30
while exporter._loop.failures < 1:
    assert time.monotonic() < deadline
    time.sleep(0.01)
sys.path.append({str(pytestconfig.rootpath)!r})
from tests.support.otlp_receiver import Receiver
with Receiver(grpc_port={free_port}) as receiver:
    while not (receiver.spans and receiver.events):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    print([span.name for span in receiver.spans], file=sys.stderr)
"""
    told = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{free_port}", "OTEL_EXPORTER_OTLP_TIMEOUT": "500"}
    assert "'recovery'" in run(told, body)["log"]


def test_too_much_is_dropped_and_counted():
    body = """
for number in range(telemetry.SPANS_LIMIT + 100):
    telemetry.past_span(telemetry.REDO, 1, 2)
telemetry.count_dropped_steps(50)
"""
    told = {"OTEL_METRIC_EXPORT_INTERVAL": "60000", "OTEL_BSP_MAX_QUEUE_SIZE": "512"}
    with Receiver() as receiver:
        run(receiver.environment("grpc") | told, body)
    dropped = {p.attributes["orch.kind"]: p.value for p in receiver.points if p.name == "orch.telemetry.dropped"}
    sent = len([span for span in receiver.spans if span.name == "redo"])
    assert sent > 0
    assert dropped["step"] == 50
    assert dropped["span"] >= 100
    assert dropped["event"] == 0


def test_a_scripts_spans_belong_to_their_step_and_displace_no_span_of_a_recovery():
    body = """
from opentelemetry import trace
tracer = trace.get_tracer("script")
telemetry.past_span(telemetry.REDO, 1, 2)
exporter._loop._collect()
telemetry.set_run("digits", 1.5)
telemetry.set_step(7)
for number in range(200):
    tracer.start_span("inside").end()
telemetry.set_step(None)
tracer.start_span("outside").end()
"""
    told = {"OTEL_BSP_SCHEDULE_DELAY": "60000", "OTEL_BSP_MAX_QUEUE_SIZE": "64"}
    with Receiver() as receiver:
        run(receiver.environment("grpc") | told, body)
    spans = {span.name: span for span in receiver.spans}
    step = telemetry.trace_of(telemetry.STEP, "digits", 1.5, 7)
    assert (spans["inside"].trace, spans["inside"].parent) == (f"{step.id:032x}", f"{step.root:016x}")
    assert not spans["outside"].parent
    assert "redo" in spans


def test_a_child_that_the_process_forks_sends_nothing():
    """A forked child, such as a data loader worker, would otherwise write to its parent's connection."""
    body = """
def threads():
    return [t.name for t in threading.enumerate()]
import threading
assert "orch-telemetry" in threads()
pid = os.fork()
if pid == 0:
    os._exit(0 if threads() == ["MainThread"] else 1)
assert os.waitpid(pid, 0)[1] == 0
"""
    with Receiver() as receiver:
        run(receiver.environment("grpc"), body)
    assert len(receiver.events) == 1


def test_a_wrong_variable_is_one_sentence():
    said = run({"OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}, check=False)
    assert said["code"] == 1
    assert "OTEL_EXPORTER_OTLP_PROTOCOL is 'http/json': it should be grpc or http/protobuf" in said["log"]


def test_making_one_starts_no_thread_and_start_is_not_needed_to_close():
    """The fork server creates an exporter only to preload its imports."""
    program = """
import os
from orch_core import plugins
from orch_core.contracts.job import JobSpec
exporter = plugins.make_exporter(JobSpec("digits", telemetry="otlp"), "nursery", "worker")
assert len(os.listdir("/proc/self/task")) == 1, os.listdir("/proc/self/task")
exporter.close(1.0)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
