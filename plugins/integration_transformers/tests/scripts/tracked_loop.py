"""An Accelerate loop with two runs in W&B and three in MLflow, which fails after an epoch until RATE is lowered.

The first main worker with the lower rate then dies. The runs called "deleted" are for the test to delete.
"""

import wandb  # noqa: I001 - its import takes longer with each module that is already loaded
import mlflow
import torch
from accelerate import Accelerator

import os
import signal
from pathlib import Path

RATE = float(os.environ["RATE"])
QUIET = dict.fromkeys(("x_disable_stats", "x_disable_meta", "x_disable_machine_info", "disable_git"), True)

accelerator = Accelerator(cpu=True, log_with="mlflow")
accelerator.init_trackers("project", {"width": 4}, {"mlflow": {"run_name": "accelerate"}})
if accelerator.is_main_process:
    mlflow.set_tag("owner", "me")
    mlflow.log_param("rate", RATE)
    client = mlflow.MlflowClient()  # as Lightning's logger uses it, which keeps the run's id
    kept = client.create_run("0", run_name="client").info.run_id
    client.log_batch(kept, params=[mlflow.entities.Param("rate", str(RATE))], synchronous=True)
    client.log_metric(run_id=kept, key="rate", value=RATE)
    client.create_run("0", run_name="deleted")
    for name in ("deleted", "kept"):
        settings = QUIET | {"x_stats_coreweave_metadata_base_url": os.environ["WANDB_BASE_URL"]}
        with wandb.init(project="project", name=name, settings=settings) as run:
            run.config.rate = RATE

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(32, 4), 8)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), RATE), loader)
for epoch in range(3):
    for batch in loader:
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    if epoch == 1 and RATE > 0.05:
        raise RuntimeError("the loss has diverged")
    if epoch == 1 and os.environ["ORCH_WORKER"] == "w0.1" and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
accelerator.end_training()
