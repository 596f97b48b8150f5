"""A program that runs one agent with fake workers, coordinators and leader, and prints the outcome as its last line.

Usage: ``host_program.py HOME JOB SCENARIO``, where SCENARIO is a JSON object with these keys:

    worker       Python source that every worker incarnation runs (see PRELUDE for the available names)
    coordinator  Python source that every coordinator runs; by default it waits
    script       Python source of a script for real workers, instead of `worker`
    leader       "none": never responds; "trains": forms a view once all workers run; "starts": never forms a view
    workers, max_restarts   numbers
"""

import asyncio
import dataclasses
import json
import os
import sys
import time
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import (
    Cause,
    ClusterState,
    Finished,
    IncarnationState,
    Slot,
    Training,
    View,
    ViewMember,
)
from orch_core.contracts.ids import slot_and_incarnation
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.agent import folder as folders
from orch_runtime.agent.agent import Agent
from orch_runtime.agent.spawn.environment import worker_program
from orch_runtime.messages.status import ProcessState
from orch_runtime.rpc.wire import Update

PRELUDE = """
import os, signal, subprocess, sys, time
folder = os.environ["ORCH_JOB_FOLDER"]
place, _, life = os.environ.get("ORCH_WORKER", "c0.0").partition(".")
"""
FINISHED = Finished(5, "digest", "weights", {"loss": 0.5}, Training(1, 60, 12))


class FakeLeader:
    """A leader that trusts its agent's reports and makes only the decisions that the tests need."""

    def __init__(self, kind, spec, addresses):
        self.leader = None if kind == "none" else addresses[0]
        self.has_forgotten = False
        self.kind, self.spec = kind, spec
        self.cluster_state = ClusterState(job=spec, started_at=time.time(), wanted=spec.workers)
        self.news = asyncio.Event()
        self.status = None

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        return None

    def send(self, status):
        self.status = status
        self.news.set()

    async def updates(self):
        while True:
            try:
                async with asyncio.timeout(0.05):
                    await self.news.wait()
            except TimeoutError:
                pass
            self.news.clear()
            if self.kind != "none" and self.status is not None and not self.cluster_state.status.final:
                self.decide()
                yield Update(codec.encode(self.cluster_state), None, 1, self.cluster_state.revision)

    def decide(self):
        cluster_state, reports = self.cluster_state, self.status.processes
        living = [r for r in reports if r.state is not ProcessState.EXITED]
        failures = [r.failure for r in reports if r.failure] + ([self.status.failure] if self.status.failure else [])
        changes = {"stop": self.status.stop or cluster_state.stop, "revision": cluster_state.revision + 1}
        changes["places"] = tuple(self.place(r) for r in sorted(reports, key=lambda r: r.worker))
        if self.kind == "trains" and not cluster_state.views and len(living) == self.spec.workers:
            members = tuple(ViewMember(r.worker, "") for r in living)
            changes["views"] = (View(1, members, Cause.START, "all are ready", 0, 0.1),)
        finish = os.path.exists(os.path.join(os.environ["SCENARIO_FOLDER"], "finish"))
        if cluster_state.views and (finish or changes["stop"]):
            changes["finished"] = FINISHED
        if failures:
            changes |= {"failure": min(failures, key=lambda f: f.at), "status": JobStatus.FAILED}
        elif cluster_state.finished and not living:
            changes["status"] = JobStatus(cluster_state.stop or "finished")
        self.cluster_state = dataclasses.replace(cluster_state, **changes)

    def place(self, report):
        state = IncarnationState.GONE if report.state is ProcessState.EXITED else IncarnationState.MEMBER
        return Slot(slot_and_incarnation(report.worker)[0], report.worker, state, pid=report.pid)


class Printer:
    def output(self, worker, text):
        sys.stdout.write("".join(f"{worker} | {line}\n" for line in text.split("\n")[:-1]))
        sys.stdout.flush()

    def show(self, snapshot):
        pass

    def announce(self, sentence):
        print("orch:", sentence, flush=True)

    def offer(self, lines):
        for line in lines:
            self.announce(line)
        return True


def main():
    home, name, scenario = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
    spec = JobSpec(
        name=name,
        workers=scenario.get("workers", 2),
        max_restarts=scenario.get("max_restarts", 1),
        seed=7,
        script=str(Path(home) / "script.py"),
    )
    folder = folders.claim(Path(home), name)
    Path(spec.script).write_text(PRELUDE + scenario.get("script", ""))
    os.environ["SCENARIO_FOLDER"] = str(folder.path)
    job = folder.describe(spec, 1)
    worker, coordinator = scenario.get("worker", ""), scenario.get("coordinator", "time.sleep(600)")
    host = Agent(
        folder,
        job,
        Printer(),
        worker=worker_program
        if "script" in scenario
        else lambda _: [sys.executable, "-I", "-S", "-c", PRELUDE + worker],
        coordinator=lambda job_file, which: [sys.executable, "-I", "-S", "-c", PRELUDE + coordinator],
        connect=lambda addresses, *_: FakeLeader(scenario.get("leader", "trains"), spec, addresses),
    )
    print("STARTED", flush=True)
    outcome = asyncio.run(host.run())
    host.close(outcome.summary)
    told = {
        "exit_code": outcome.exit_code,
        "status": outcome.summary.status,
        "failure": outcome.failure and outcome.failure.message,
    }
    print("OUTCOME", json.dumps(told), flush=True)


if __name__ == "__main__":
    main()
