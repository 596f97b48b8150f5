"""The journal of this worker's steps, which is written if an agent has provided memory for it."""

from orch_runtime.local.step_journal import Journal

STEPS = Journal()
