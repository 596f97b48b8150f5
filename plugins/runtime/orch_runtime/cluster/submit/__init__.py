"""The side of the host on which `orch run --on` submits a job."""
