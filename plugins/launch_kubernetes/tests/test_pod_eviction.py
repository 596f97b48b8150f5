"""Tests of how the command's pod tells an eviction from the end of its Job."""

import json

import pytest

from orch_launch_kubernetes.kubectl import Kubectl
from orch_launch_kubernetes.launcher import is_pod_replaced

EVICTED = {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}
POD = {"metadata": {"ownerReferences": [{"kind": "Job", "name": "vision", "uid": "1"}]}, "status": EVICTED}
JOB = {"metadata": {"uid": "1"}, "spec": {"backoffLimit": 6}, "status": {"failed": 5}}


@pytest.mark.parametrize(
    ("pod", "job", "is_replaced"),
    [
        ({}, {}, True),
        ({"status": {}}, {}, False),
        ({"status": {"conditions": [{"type": "DisruptionTarget", "status": "False"}]}}, {}, False),
        ({"metadata": {}}, {}, False),
        ({}, {"metadata": {"uid": "2"}}, False),
        ({}, {"metadata": {"uid": "1", "deletionTimestamp": "now"}}, False),
        ({}, {"spec": {"backoffLimit": 6, "suspend": True}}, False),
        ({}, {"status": {"failed": 6}}, False),
        ({}, {"status": {"conditions": [{"type": "FailureTarget", "status": "True"}]}}, False),
    ],
)
def test_only_an_evicted_pod_of_a_job_that_continues_is_replaced(monkeypatch, pod, job, is_replaced):
    objects = {("pod", "vision-a"): POD | pod, ("job", "vision"): JOB | job}
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(Kubectl, "run", lambda _, verb, kind, name, form: json.dumps(objects[kind, name]))
    assert is_pod_replaced("vision-a") is is_replaced
