"""The module through which a composed script reports to the test. A copy lies beside each script.

The samples of a step are read from the gradient that the optimizer has applied. The model has a *tracer*: a parameter
with an element for each sample, which adds zero to that sample's loss. So trials, repeated passes and prefetching do
not count, and a sample that has the wrong weight in an update shows.

The module keeps no state and writes no file, because orch would treat both as the script's. Each report waits for the
test, which may kill the process or stop the job at that point.
"""

import json
import os
import socket
import sys

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

SAMPLES = 48

# orch would search the modules of the warm template as the script's own code.
for _name in [name for name in sys.modules if name.startswith("tests.support")]:
    del sys.modules[_name]


def tracer() -> torch.nn.Parameter:
    """Return the model's tracer, and report every optimizer step from now on."""
    register_optimizer_step_post_hook(_report_update)
    return torch.nn.Parameter(torch.zeros(SAMPLES))


def trace(parameter: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
    """Return a zero for each sample, whose gradient marks that sample in the tracer."""
    return parameter[index] - parameter[index].detach()


def reach(place: str, number: int = 0, **values: object) -> None:
    """Report that the script is at `place`, and wait for the test. Do nothing if the script was started by hand."""
    if address := os.environ.get("PROBE_ADDRESS"):
        report = {"worker": os.environ.get("ORCH_WORKER", ""), "pid": os.getpid(), "place": place, "number": number}
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.connect(f"\0{address}")
            connection.send(json.dumps(report | values).encode())
            connection.recv(1)


def _report_update(optimizer: torch.optim.Optimizer, *_: object) -> None:
    parameters = [one for group in optimizer.param_groups for one in group["params"]]
    (gradient,) = (one.grad for one in parameters if one.shape == (SAMPLES,))
    shares = [] if gradient is None else (gradient / gradient.sum()).tolist()
    samples = {index: share for index, share in enumerate(shares) if share}
    reach("update", samples=samples, weights=[value for one in parameters for value in one.flatten().tolist()])
