"""Tests of the choice of the folders from which a job's curves are read."""

import json

from orch_jobs.job import read_curves
from tests.support.recorded_jobs import finished_job


def test_a_copy_that_lacks_the_end_is_completed_from_the_hosts(tmp_path):
    submitter = finished_job(tmp_path, "far", {"loss": [3.0, 2.0]})
    host = finished_job(tmp_path, "far@a", {"loss": [3.0, 2.0, 1.0]})
    (submitter / "job.json").write_text(json.dumps(json.loads((submitter / "job.json").read_text()) | {"on": "ssh"}))
    (submitter / "summary.json").write_bytes((host / "summary.json").read_bytes())
    assert read_curves(submitter, [host]).steps["loss"].value.tolist() == [3.0, 2.0, 1.0]
