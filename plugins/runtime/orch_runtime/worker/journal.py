"""The journal of this worker's steps, which is written only while telemetry is exported."""

from orch_core import telemetry
from orch_runtime.local.step_journal import Journal

STEPS = Journal()
telemetry.when_listening(STEPS.open)
