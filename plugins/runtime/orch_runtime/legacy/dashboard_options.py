"""The dashboard's options as `orch torchrun` of commit 59abd4f0 reads them."""

from collections.abc import Mapping
from typing import Any

from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.frontend.options.run_options import RunOptions

TELEMETRY = "otlp"


def port(given: Mapping[str, Any]) -> int | None:
    return RunOptions(asked=JobSpec(JobName(""))).with_dashboard(given).dashboard_port
