"""Tests of the per-step export of logged values, from step spans to CSV and JSON Lines."""

import csv
import io
import json
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import httpx2
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue
from starlette.testclient import TestClient

from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.sqlite_storage import FILE, STEPS_PER_QUERY

NOW = 1_800_000_000
LEADS, OTHER = b"", b"12345678"  # parents of a step's span

Ask = Callable[..., httpx2.Response]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "job.json").write_text(json.dumps({"job": "demo", "token": "0123456789abcdef"}))
    return tmp_path


@pytest.fixture
def board(folder: Path) -> Iterator[DashboardState]:
    made = DashboardState(Job(folder), clock=lambda: float(NOW))
    yield made
    made.history.close()


@pytest.fixture
def ask(board: DashboardState) -> Iterator[Ask]:
    with TestClient(create_app(board), base_url="http://localhost:8080") as client:
        yield lambda **params: client.get("/api/v1/steps", params=params)


def send(board: DashboardState, step: int, logged: Mapping[str, float], parent: bytes = LEADS) -> None:
    request = ExportTraceServiceRequest()
    span = request.resource_spans.add().scope_spans.add().spans.add()
    span.name, span.parent_span_id = "step", parent
    span.start_time_unix_nano, span.end_time_unix_nano = (NOW + step) * 10**9, (NOW + step + 1) * 10**9
    span.attributes.append(KeyValue(key="orch.step", value=AnyValue(int_value=step)))
    for name, value in logged.items():
        key = "orch.loss" if name == "loss" else f"orch.logged.{name}"
        span.attributes.append(KeyValue(key=key, value=AnyValue(double_value=value)))
    board.intake.traces(request)


def test_every_step_is_a_row_and_every_name_a_column(ask: Ask, board: DashboardState) -> None:
    send(board, 1, {"loss": 0.5, "Güte": 0.25})
    send(board, 0, {"loss": 1.5})
    send(board, 1, {"loss": 7.0}, OTHER)
    answer = ask()
    assert answer.headers["content-type"].startswith("text/csv")
    assert list(csv.reader(io.StringIO(answer.text))) == [
        ["step", "time", "loss", "Güte"],
        ["0", "2027-01-15T08:00:01.000000Z", "1.5", ""],
        ["1", "2027-01-15T08:00:02.000000Z", "0.5", "0.25"],
    ]
    lines = [json.loads(line) for line in ask(format="jsonl").text.splitlines()]
    assert lines[0] == {"step": 0, "time": "2027-01-15T08:00:01.000000Z", "loss": 1.5, "Güte": None}
    assert ask(metric="Güte", start=NOW + 2).text.splitlines()[1:] == ["1,2027-01-15T08:00:02.000000Z,0.25"]


@pytest.mark.slow
def test_the_whole_job_is_there_after_a_restart_and_a_step_that_was_computed_again_once(folder: Path) -> None:
    steps = 2 * STEPS_PER_QUERY
    for first, loss in ((0, 1.0), (STEPS_PER_QUERY, 2.0)):
        board = DashboardState(Job(folder), clock=lambda: float(NOW))
        for step in range(first, steps):
            send(board, step, {"loss": loss})
        board.history.write_logged(board.store.take_logged)
        found = [(row.step, row.values["loss"]) for row in board.history.logged(0, 1e11)]
        board.history.close()
    assert found == [(step, 1.0 if step < STEPS_PER_QUERY else 2.0) for step in range(steps)]


def test_runs_that_continue_each_other_are_one_training(tmp_path: Path) -> None:
    """The first run was killed at step 5, the second resumed from step 3, and the third from step 4."""
    runs = [tmp_path / name for name in ("previous-1", "previous", ".")]
    for run, steps, loss in zip(runs, (range(5), range(3, 7), range(4, 6)), (1.0, 2.0, 3.0), strict=True):
        run.mkdir(exist_ok=True)
        (run / "job.json").write_text(json.dumps({"job": "demo", "token": "0123456789abcdef"}))
        board = DashboardState(Job(run), clock=lambda: float(NOW))
        for step in steps:
            send(board, step, {"loss": loss, f"only_{loss:.0f}": 0.0})
        board.history.write_logged(board.store.take_logged)
        board.history.close()
    (tmp_path / "previous-2").mkdir()  # without a dashboard
    job = Job(tmp_path)
    job.status["continues"] = [str(run) for run in (*runs[1::-1], tmp_path / "previous-2")]
    board = DashboardState(job, clock=lambda: float(NOW))
    assert [(row.step, row.values["loss"]) for row in board.logged(0, 1e11)] == [
        (0, 1.0), (1, 1.0), (2, 1.0), (3, 2.0), (4, 3.0), (5, 3.0),
    ]  # fmt: skip
    assert board.logged_names() == ["loss", "only_1", "only_2", "only_3"]
    board.history.close()


def test_a_misspelt_name_is_refused_with_the_right_one(ask: Ask, board: DashboardState) -> None:
    send(board, 0, {"loss": 1.5, "accuracy": 0.5})
    answer = ask(metric=["loss", "acuracy"])
    assert answer.status_code == 400
    assert answer.json()["detail"] == "the script has logged no 'acuracy': did you mean 'accuracy'?"
    assert ask(metric="lr").json()["detail"].endswith("there are loss, accuracy")


def test_a_byte_order_mark_is_for_those_who_ask_for_it(ask: Ask, board: DashboardState) -> None:
    send(board, 0, {"Güte": 1.5})
    assert ask().content.startswith(b"step,")
    assert ask(bom=True).content.startswith("\ufeffstep,time,Güte".encode())


def test_a_history_from_before_opens_and_says_that_it_has_no_steps(folder: Path) -> None:
    DashboardState(Job(folder)).history.close()
    with sqlite3.connect(folder / FILE) as old:
        old.execute("drop table steps")
        old.execute("drop table logged")
    old.close()
    board = DashboardState(Job(folder))
    with TestClient(create_app(board), base_url="http://localhost:8080") as client:
        answer = client.get("/api/v1/steps")
    board.history.close()
    assert answer.status_code == 404
    assert "an earlier version of orch" in answer.json()["detail"]
