"""The tracing of non-finite values to their origin."""

import pytest
import torch
from torch import nn

from orch_replay.probe.non_finite import SAMPLES, NonFiniteTracer


class Attention(nn.Module):
    def __init__(self, mask):
        super().__init__()
        self.query, self.mask, self.out = nn.Linear(4, 4), mask, nn.Linear(4, 4)

    def forward(self, x):
        return self.out(self.mask(self.query(x) @ x.T).softmax(-1) @ x)


class Root(nn.Module):
    def forward(self, x):
        return (x * 0).sqrt()


ABOVE = torch.ones(4, 4).triu(1).bool()
ADDED = torch.zeros(4, 4).masked_fill(ABOVE, -torch.inf)
LOWEST = ABOVE * torch.finfo().min
MASKS = {
    "filled": lambda scores: scores.masked_fill(ABOVE, -torch.inf),
    "filled in place": lambda scores: scores.masked_fill_(ABOVE, -torch.inf),
    "made before": lambda scores: scores + ADDED,
    "logarithm": lambda scores: (~ABOVE).float().log() + scores,
    "overflowing": lambda scores: (LOWEST + LOWEST) + scores,
}


def trace(model, x, loss_of=torch.sum):
    """Return the origin of what is not finite in the loss, or else in the gradients."""
    modules = {module: name for name, module in model.named_modules()}
    inputs = [(SAMPLES, x), *((f"parameter {name}", one) for name, one in model.named_parameters())]
    with NonFiniteTracer(modules, inputs) as tracer:
        loss = loss_of(model(x))
        loss.backward()
    return tracer.origin_of([loss]) or tracer.origin_of([one.grad for one in model.parameters()])


@pytest.mark.parametrize("mask", MASKS)
def test_an_attention_mask_is_not_blamed(mask):
    model = Attention(MASKS[mask])
    assert trace(model, torch.randn(4, 4)) is None
    origin = trace(model, torch.randn(4, 4), lambda out: (-out.abs() - 1).log().sum())
    assert (origin.operation, origin.module, origin.value) == ("aten.log.default", None, "nan")
    assert origin.line.startswith(__file__)


@pytest.mark.parametrize("mask", MASKS)
def test_a_nan_sample_is_traced_past_a_mask(mask):
    x = torch.randn(4, 4)
    x[2, 1] = torch.nan
    origin = trace(Attention(MASKS[mask]), x)
    assert (origin.module, origin.module_type, origin.input, origin.phase) == ("query", "Linear", SAMPLES, "forward")


def test_the_softmax_of_a_fully_masked_row_is_blamed():
    origin = trace(Attention(lambda scores: scores.masked_fill(~ABOVE, -torch.inf)), torch.randn(4, 4))
    assert (origin.operation, origin.module, origin.value) == ("aten._softmax.default", "", "nan")


def test_an_origin_in_the_backward_pass_names_the_module_of_its_forward_pass():
    origin = trace(nn.Sequential(nn.Linear(4, 4), Root(), nn.Linear(4, 1)), torch.randn(4, 4))
    assert (origin.phase, origin.module, origin.module_type) == ("backward", "1", "Root")


def test_a_damaged_weight_is_named():
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    model[1].weight.data[0, 0] = torch.inf
    assert trace(model, torch.randn(4, 4)).input == "parameter 1.weight"


def test_a_nan_that_the_script_removes_is_not_blamed():
    assert (
        trace(nn.Linear(4, 1), torch.ones(4, 4), lambda out: (out + (-torch.ones(1)).log().nan_to_num()).sum()) is None
    )
