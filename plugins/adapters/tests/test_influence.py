"""The test of a script's collectives draws no conclusion from a batch that the script skips."""

from types import SimpleNamespace

import torch

from orch_adapters.collectives.calls import Collectives
from orch_adapters.collectives.influence import InfluenceTest
from orch_runtime.api.trials import Outcome, TrialRun


def test_a_skipped_batch_leaves_a_collective_untested_and_does_not_end_the_job():
    session = SimpleNamespace(report_activity=lambda *_, **__: None)
    skipped = TrialRun([Outcome()], torch.zeros(1), [], 1e-4, is_random=False)
    test = InfluenceTest(session, Collectives(session), {"gather() in train.py:1"}, lambda: skipped, None)
    assert not test.run(2, is_possible=True, has_passed=False)
