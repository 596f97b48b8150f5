"""A search for a learning rate with Optuna. Each trial is a job of its own, which is pruned by its live curve.

Run it with plain Python:   python examples/sweep/train.py
"""

import argparse
import time
from functools import partial

import optuna
import torch
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch
import orch_jobs

LOOK_S = 0.2  # between two reads of a trial's curves


def main() -> None:
    options = arguments()
    study = optuna.create_study(
        sampler=optuna.samplers.TPESampler(seed=0), pruner=optuna.pruners.MedianPruner(n_startup_trials=1)
    )
    for lr in options.first:
        study.enqueue_trial({"lr": lr})
    study.optimize(partial(objective, epochs=options.epochs, workers=options.workers), n_trials=options.trials)
    for trial in study.trials:
        print(f"{trial.user_attrs['job']}: lr {trial.params['lr']:.2g}, {trial.state.name.lower()}")
    print(f"the best learning rate is {study.best_params['lr']:.2g}, with an error of {study.best_value:.4f}")


def objective(trial: optuna.Trial, epochs: int, workers: int) -> float:
    """Run one trial. The suggestion is drawn here, once, so that all of the trial's workers get the same value."""
    lr = trial.suggest_float("lr", 1e-6, 1e-1, log=True)
    with orch_jobs.launch(train, lr, epochs, workers=workers, seed=7) as job:  # leaving the block stops the job
        trial.set_user_attr("job", job.name)
        reported: set[int] = set()
        while True:
            has_ended = job.done()  # asked first, so that the last read has the whole curve
            for step, error in errors(job).items():
                if step not in reported:
                    reported.add(step)
                    trial.report(error, step)
            if has_ended:
                return job.result()
            if trial.should_prune():
                raise optuna.TrialPruned
            time.sleep(LOOK_S)


def errors(job: orch_jobs.JobHandle[float]) -> dict[int, float]:
    """Return the errors that a job has logged so far, by step."""
    curves = job.curves()
    return dict(curves["eval/error"].dropna().items()) if "eval/error" in curves else {}


def train(lr: float, epochs: int) -> float:
    """Train a small network on a worker, and return its error on held-out samples."""
    run = orch.init()
    inputs = torch.randn(2304, 8)
    targets = inputs.cos().sum(1, keepdim=True)
    training, held_out = TensorDataset(inputs[256:], targets[256:]), TensorDataset(inputs[:256], targets[:256])
    model = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 1)).to(run.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    run.prepare(model, optimizer)

    def evaluate() -> float:
        batches = run.evaluate(held_out, batch_size=128)
        with torch.no_grad():
            for x, y in batches:
                run.log(error=nn.functional.mse_loss(model(x), y))
        return batches.means["error"]

    for _ in run.epochs(epochs):
        for x, y in run.loader(training, batch_size=128, shuffle=True):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        evaluate()
    return evaluate()


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Search for a learning rate, and prune bad trials early.")
    parser.add_argument("--trials", type=int, default=8)
    parser.add_argument("--epochs", type=int, default=100)
    parser.add_argument("--workers", type=int, default=2, help="for each trial")
    parser.add_argument("--first", type=float, nargs="*", default=[1e-3], help="learning rates to try first")
    return parser.parse_args()


if __name__ == "__main__":
    main()
