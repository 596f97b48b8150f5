import pytest

from orch_streams import repeatability_checks
from tests.worker.conftest import alone, start

__all__ = ["alone", "start"]  # fixtures


@pytest.fixture(autouse=True)
def time_to_count(monkeypatch):
    """Let the rows of a stream be counted on a busy machine too."""
    monkeypatch.setattr(repeatability_checks, "COUNT_FOR_S", 600)
