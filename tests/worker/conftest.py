import os
import subprocess
import sys
import textwrap

import pytest
import torch

from orch_core.contracts import codec
from orch_core.contracts.ids import CoordinatorId, JobName
from orch_core.contracts.job import CoordinatorAddress, JobFile, JobSpec
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.script_api.run import Run
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.view.standalone import standalone_bridge
from tests.support import own_modules  # noqa: F401


@pytest.fixture
def alone(tmp_path):
    """Provide a factory for standalone runs, like ``init()`` under plain Python but without exit hooks."""
    threads = torch.get_num_threads()
    sessions = []

    def make(*, seed=7, shards=4, summary=None, **spec):
        setting = WorkerSettings(JobSpec(JobName("test"), seed=seed, shards=shards, **spec), summary=summary)
        session = Session(setting, standalone_bridge(setting))
        sessions.append(session)
        session.begin()
        return Run(session)

    yield make
    for session in sessions:
        session.loops.initial_weights.stop()
    torch.set_num_threads(threads)


@pytest.fixture
def start(tmp_path):
    """Provide a function that starts a worker on a script or module and returns its Popen."""
    folder = tmp_path / "job"
    folder.mkdir()
    dead = CoordinatorAddress(CoordinatorId("c0"), "127.0.0.1:9")
    started = []

    def begin(script, *args, module=None, env=None, **options):
        spec = JobSpec(JobName("test"), seed=7, shards=5, **options)
        job = JobFile(JobName("test"), os.getpid(), (dead,), "secret", spec, 0.0)
        (folder / "job.json").write_bytes(codec.encode(job))
        path = tmp_path / "sub" / "train.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(textwrap.dedent(script))
        target = ["-m", module] if module else [str(path)]
        started.append(
            subprocess.Popen(
                [sys.executable, "-P", "-m", "orch_runtime.worker.main", *target, *args],
                cwd=tmp_path,
                env={**os.environ, "ORCH_WORKER": "w1.2", "ORCH_JOB_FOLDER": str(folder), **(env or {})},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        return started[-1]

    yield begin
    for process in started:
        process.kill()
        process.communicate()
