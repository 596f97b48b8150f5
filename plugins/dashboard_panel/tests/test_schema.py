"""Schemathesis tests that every API response conforms to the OpenAPI description."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import schemathesis
from schemathesis import GenerationMode
from schemathesis.python import asgi
from schemathesis.specs.openapi.checks import positive_data_acceptance

from orch_dashboard_panel.access_control import Guard
from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job, JobError
from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.tokens import Tokens

pytestmark = pytest.mark.slow

NOW = 1_800_000_000.0
TOKEN = "0123456789abcdef"
EXAMPLES = 25  # per operation


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "job.json").write_text(json.dumps({"job": "demo", "token": TOKEN}))
    board = DashboardState(Job(tmp_path), clock=lambda: NOW)
    series = board.store.series_of(Metric("orch.step.number", Kind.GAUGE), "", ())
    assert series
    board.store.add(series, NOW, 3.0)

    async def order(*_: str) -> str:
        raise JobError("job demo is not running")

    monkeypatch.setattr(board.job, "run_command", order)
    app = Guard(create_app(board), Tokens(TOKEN))
    yield schemathesis.openapi.from_asgi(f"/api/openapi.json?token={TOKEN}", app)
    asgi._shutdown()  # otherwise its event loop, which has sockets, runs until the process exits
    board.history.close()


def test_every_answer_is_described(api: Any) -> None:
    operations = [result.ok() for result in api.get_all_operations()]
    assert len(operations) > 20
    for operation in operations:

        @hypothesis.settings(
            max_examples=EXAMPLES, deadline=None, derandomize=True, suppress_health_check=list(hypothesis.HealthCheck)
        )
        @hypothesis.given(
            case=operation.as_strategy(GenerationMode.POSITIVE) | operation.as_strategy(GenerationMode.NEGATIVE)
        )
        def check(case: schemathesis.Case) -> None:
            # A schema cannot describe valid PromQL, so the API may reject input that fits the schema.
            case.call_and_validate(
                headers={"authorization": f"Bearer {TOKEN}"}, excluded_checks=[positive_data_acceptance]
            )

        check()
