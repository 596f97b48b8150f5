"""`--no-diagnostics` leaves the script's passes unobserved, changes no weight, and is named in the summary."""

import pytest

from orch_runtime.protocol.job_summary import NO_DIAGNOSTICS, UNCHECKED
from orch_testing.live import run_job

SCRIPT = """
import torch
import orch_core as orch

run = orch.init()
rows = torch.randn(96, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run.prepare(model, optimizer)
total = 0.0
for epoch in run.epochs(1):
    for batch in run.batches(rows, batch_size=8):
        for x in batch:
            if torch._C._len_torch_dispatch_stack():
                print("OBSERVED")
            loss = model(x).square().mean()
            loss.backward()
            total += loss.item()
        optimizer.step()
        optimizer.zero_grad()
print(total)
"""


@pytest.mark.live
@pytest.mark.always
def test_a_job_with_diagnostics_turned_off_gives_the_same_weights_but_is_not_reported_as_bit_exact(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    options = ["--coordinators", "1"]
    checked = run_job(tmp_path / "on", script, workers=2, shards=2, options=options)
    unchecked = run_job(tmp_path / "off", script, workers=2, shards=2, options=[*options, "--no-diagnostics"])
    assert "OBSERVED" in checked.output
    assert checked.summary["warnings"] == []
    assert "OBSERVED" not in unchecked.output
    assert unchecked.summary["warnings"] == [NO_DIAGNOSTICS]
    assert (unchecked.summary["bit_exact"], unchecked.summary["inexact"]) == (False, UNCHECKED)
    assert unchecked.summary["weights_sha256"] == checked.summary["weights_sha256"]
