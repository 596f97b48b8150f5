"""The scenario that every launcher must pass: a job loses its submitting host, its leader's host and a worker's host.

The job has three workers on a host each, and the hosts are network namespaces.
"""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise

import orch_jobs
from orch_jobs.job import read_curves
from orch_testing.netns import Host, Hosts
from tests.support.launched import JOB, Launched, Status, members

WORKERS, LONGEST_PAUSE_S = 3, 5.0

#: Logs the time of each step, and trains until the file `enough` exists, or for the number of steps that it is given.
SCRIPT = """
import os, sys, time
import torch
from torch.utils.data import TensorDataset
import orch_core as orch

run = orch.init()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
data = TensorDataset(torch.randn(600, 4), torch.randn(600, 1))
last = int(sys.argv[1]) if sys.argv[1:] else None
print("hello")
with open(f"times.{os.getpid()}", "w", buffering=1) as times:
    for epoch in run.epochs(1000):
        for batch in run.batches(data, batch_size=6):
            for x, y in batch:
                (loss := (model(x) - y).square().mean()).backward()
                run.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()
            if last is None:
                print(time.monotonic(), file=times)
                time.sleep(0.1)
            if run.step + 1 == last or (last is None and os.path.exists("enough")):
                run.stop()
print("goodbye")
"""


def submit(job: Launched, *options: str, workers: int = WORKERS) -> None:
    """Start the scenario's job with `--detach`, and wait for that command."""
    (job.folder / "paced.py").write_text(SCRIPT)
    job.start_script("--detach", "--workers", str(workers), "--per-host", "1", *options, "paced.py")
    assert job.end() == 0, job.output()[-5000:]


def power_off(hosts: Hosts, lost: set[str], host: Host) -> None:
    """Add `host` to the `lost` ones, cut them off, and kill its processes."""
    lost.add(host.name)
    hosts.isolate(lost)
    for number in (signal.SIGSTOP, signal.SIGKILL):  # otherwise one process could record the death of another
        for pid in host.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def is_whole(status: Status, hosts: Hosts, lost: set[str]) -> bool:
    """Return whether all workers train and three coordinators vote, none of them on a `lost` host."""
    dead = tuple(f"{hosts[name].address}:" for name in lost)
    rows = [*status["coordinators"], *(status["view"]["members"] if status["view"] else ())]
    is_spread = status["survives"] == 1 and len(status["coordinators"]) == 3 and not status["stale"]
    return is_spread and len(members(status)) == WORKERS and not any(row["address"].startswith(dead) for row in rows)


def lose_three_hosts(job: Launched, hosts: Hosts, submitting: Host, observer: Host) -> None:
    """Lose three hosts of a submitted job, let it finish, and check its result and its pauses.

    `observer` has no part in the job and shares its folder. The job's commands run there from now on.
    """

    def host_at(address: str) -> Host:
        return next(host for host in hosts if address.startswith(f"{host.address}:"))

    lost: set[str] = set()
    job.move_to(observer)
    job.wait_for(lambda status: is_whole(status, hosts, lost))
    whole_at = job.wait_for(lambda status: status["step"])["step"]
    job.until(lambda: received_steps(job) > whole_at + 1)  # all three hosts have the later ones
    power_off(hosts, lost, submitting)
    status = job.wait_for(lambda status: is_whole(status, hosts, lost))
    power_off(hosts, lost, host_at(next(row["address"] for row in status["coordinators"] if row["role"] == "leader")))
    status = job.wait_for(lambda status: is_whole(status, hosts, lost))
    power_off(hosts, lost, host_at(status["view"]["members"][-1]["address"]))
    job.wait_for(lambda status: is_whole(status, hosts, lost))

    summary = finish(job)
    assert summary["views"][0]["number"] == 1
    assert longest_pause_s(job) <= LONGEST_PAUSE_S
    assert {"hello", "goodbye"} <= {line.rpartition(" | ")[2] for line in job.orch("logs").splitlines()}


def received_steps(job: Launched) -> int:
    """Return the number of steps that the submitting host has in its curves."""
    losses = read_curves(job.folder / ".orch" / JOB).steps.get("loss")
    return 0 if losses is None else len(losses.step)


def finish(job: Launched, workers: int = WORKERS) -> Status:
    """Let the job finish, check that it has the weights of an undisturbed run, and return its summary."""
    (job.folder / "enough").touch()
    summary: Status = job.wait_for(lambda status: status.get("summary"))["summary"]
    assert (summary["status"], summary["lost_steps"]) == ("finished", 0)
    alone = {"ORCH_SHARDS": str(workers), "ORCH_SUMMARY": "alone.json", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "paced.py", str(summary["steps"])]
    subprocess.run(command, cwd=job.folder, env={**os.environ, **alone}, check=True, capture_output=True)
    expected = json.loads((job.folder / "alone.json").read_text())
    assert (summary["steps"], summary["weights_sha256"]) == (expected["steps"], expected["weights_sha256"])
    losses = orch_jobs.load(JOB, job.folder / ".orch").arrays()["loss"]
    assert losses.step.tolist() == [*range(summary["steps"])], "the curve has no gap"
    assert losses.value[-1] == expected["final"]["loss"]
    return summary


def longest_pause_s(job: Launched) -> float:
    """Return the longest time in which no worker has made a step."""
    times = sorted(float(line) for file in job.folder.glob("times.*") for line in file.read_text().split())
    return max(after - before for before, after in pairwise(times))
