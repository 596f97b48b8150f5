"""The passes of a framework adapter's trial on an accelerator that is nearly full."""

import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from orch_runtime.worker.script_api.adapter_session import AdapterSession
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.trials.outcomes import Outcome, Piece
from orch_runtime.worker.trials.trial_passes import TrialPasses


@pytest.mark.parametrize("is_full", [False, True])
def test_existing_gradients_move_to_the_cpu_only_if_a_pass_that_checks_splitting_runs_out_of_memory(device, is_full):
    model, prepared = nn.Linear(2, 1, bias=False).to(device), Prepared()
    prepared.add(model)
    prepared.add(torch.optim.SGD(model.parameters()))
    prepared.close()
    steps = SimpleNamespace(gradients=GradientCollection(prepared, lambda error: error))
    session = AdapterSession(Mock(prepared=prepared, steps=steps, generator=torch.Generator()))
    model.weight.grad = torch.tensor([[7.0, 8.0]]).to(device)
    waiting = weakref.ref(model.weight.grad)

    def run_pieces(pieces):
        model(pieces[0].inputs).sum().backward()
        if is_full and waiting() is not None:
            raise torch.OutOfMemoryError
        return [Outcome(1.0)]

    def make_piece(samples, number):
        return Piece(torch.tensor(samples).to(device), number, {})

    run = TrialPasses(session, [[[1.0, 2.0], [3.0, 4.0]]], make_piece, run_pieces).run(((0, range(2)),))
    assert run.gradient.tolist() == [4.0, 6.0]
    assert (model.weight.grad.device.type, model.weight.grad.cpu().tolist()) == (device.type, [[7.0, 8.0]])
    assert (model.weight.grad is waiting()) != is_full
