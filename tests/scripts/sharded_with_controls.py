"""The sharded language model, with the controls through which a test disturbs its processes.

The controls are files in the folder $CONTROLS, most of them named after one process, as in `w1.2.0`:

    NAME.pid          written here: the process id
    NAME.failpoints   armed when the process starts, or after its next optimizer step
    NAME.drifts       makes it change its local shard of the first parameter
    NAME.outpaces     makes it find every joiner too slow
    stop              makes local rank 1 call run.stop()
"""

import os
import runpy
import time
from pathlib import Path

import torch._dynamo
import torch.distributed.fsdp
import torch.distributed.tensor.parallel  # noqa: F401
from torch.optim.optimizer import register_optimizer_step_post_hook

import orch_core as orch
from orch_core import failpoints
from orch_runtime.protocol.worker import catch_up
from orch_testing import fake_sharding

if "ORCH_FAKE_DEVICES" in os.environ:
    fake_sharding.install()
run = orch.init()
controls, rank = Path(os.environ["CONTROLS"]), os.environ["ORCH_LOCAL_RANK"]
name = f"{os.environ['ORCH_WORKER']}.{rank}"


def arm():
    if (order := controls / f"{name}.failpoints").exists():
        failpoints.arm(order.read_text())
        order.unlink()


def after_step(optimizer, *_):
    arm()
    if (controls / f"{name}.drifts").exists():
        optimizer.param_groups[0]["params"][0].detach().to_local().add_(1e-3)
    if (controls / f"{name}.outpaces").exists():
        catch_up.Backlog.add = lambda backlog, _: backlog.waits
    if rank == "1" and (controls / "stop").exists():
        run.stop()
    if run._session.steps.work.passes:  # a joiner catches up without pauses
        time.sleep(0.15)  # keeps the number of steps small while processes start


(controls / f"{name}.pid").write_text(str(os.getpid()))
arm()
register_optimizer_step_post_hook(after_step)
runpy.run_path(str(Path(__file__).with_name("sharded_language_model.py")), run_name="__main__")
