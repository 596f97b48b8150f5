from tests.worker.conftest import alone, start

__all__ = ["alone", "start"]  # fixtures
