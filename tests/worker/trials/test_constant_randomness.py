"""The mode in which trials draw no random numbers. CUDA's operators run on meta tensors."""

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from orch_runtime.worker.trials.constant_randomness import ConstantRandomness


def test_turning_randomness_off_disables_flash_attention_dropout_in_forward_and_backward():
    rates = []

    class Observer(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names = [argument.name for argument in func._schema.arguments]
            if "dropout_p" in names:
                rates.append(args[names.index("dropout_p")])
            return func(*args, **kwargs or {})

    x = torch.empty(1, 2, 8, 64, device="meta", dtype=torch.bfloat16, requires_grad=True)
    with Observer(), ConstantRandomness() as mode:
        torch.ops.aten._scaled_dot_product_flash_attention(x, x, x, 0.1, True)[0].sum().backward()
    assert (rates, mode.is_random) == ([0.0, 0.0], True)
