"""Tests of the messages, and of errors that must not quote a URL."""

import logging
from dataclasses import replace

import pytest

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.observer import Event, JobEnded, JobStalled
from orch_notify.notifier import Notifier
from orch_runtime.protocol.job_summary import summarize
from tests.support.notifications import SECRET, receiving

pytestmark = pytest.mark.slow
JOB = JobSpec("mine", script="train.py")


@pytest.fixture
def receiver(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr("apprise.AppriseAsset._service_timeout", 0)  # or a thread of its pool outlives the test
    with receiving() as one:
        yield one


def test_only_a_stall_and_the_end_get_a_message(receiver):
    summary = replace(summarize(JOB, None, None, JobStatus.FAILED, 0, 61), steps=7, final={"loss": 0.25, "nan": None})
    notifier = Notifier([receiver.url])
    for event in (Event(0, "died", ""), JobStalled(7, 600, "why", "look"), JobEnded(summary, "<b> é \udcff", "again")):
        notifier.observe(JOB, event)
    assert [(one["title"], one["type"], one["message"]) for one in receiver.messages] == [
        (
            "orch: job mine stalled",
            "warning",
            "train.py: no step has been seen for 0:10:00, since step 7\nCause: why\nNext: look",
        ),
        ("orch: job mine failed", "failure", "train.py: step 7 after 0:01:01, loss 0.25\nCause: <b> é ?\nNext: again"),
    ]


@pytest.mark.parametrize("url", ["", SECRET, f"nothing://{SECRET}", "json://"])
def test_an_invalid_url_is_named_by_its_position(receiver, url, caplog):
    with caplog.at_level(logging.DEBUG), pytest.raises(ConfigurationError, match="URL 2 of --notify") as error:
        Notifier([receiver.url, url])
    assert SECRET not in f"{error.value} {caplog.text}"


def test_a_refused_message_is_reported_and_not_repeated(receiver):
    receiver.code = 500
    with pytest.raises(Unreachable, match="URL 1 of --notify has not confirmed"):
        Notifier([receiver.url]).observe(JOB, JobStalled(7, 600, "", ""))
    assert receiver.subjects == ["stalled"]
