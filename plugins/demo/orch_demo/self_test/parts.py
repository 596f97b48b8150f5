"""The parts of the self-test. Each trains in a workspace, and records its comparisons and measurements there."""

import importlib.util
import signal
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from orch_core import plugins
from orch_core.contracts.errors import PluginError
from orch_demo.claims import Claim
from orch_demo.self_test.settings import COMPARED_STEPS, OVERFLOW_EVERY, STEPS, Settings, read_steps
from orch_demo.self_test.workspace import Job, Skipped, Workspace

LEAST_SHARDS = 4  # so that the order of summation matters, also with two workers
SOME_STEPS = 5  # before and after a disturbance
WARM_STEPS = 50  # before a measurement of speed, so that a GPU's queue is full
WINDOW_S = 4.0  # the length of that measurement
INTERRUPTED = 130  # the exit code after SIGTERM


def loop(workspace: Workspace, script: str = "loop.py", *, precision: str = "float32", compiles: bool = False) -> None:
    """Train an ordinary loop in one undisturbed process, and in a job with a kill and a resume."""
    shards = max(LEAST_SHARDS, workspace.machine.workers)
    settings = replace(workspace.settings, shards=shards, precision=precision, compiles=compiles)
    with workspace.python("undisturbed", script, settings) as reference:
        summary = reference.end()
    _compare_with_cpu(workspace, "the first steps", reference.result())
    if precision == "float16":
        overflows = len(range(0, COMPARED_STEPS, OVERFLOW_EVERY))
        skipped = reference.result()["skipped_steps"]
        workspace.claims.append(Claim.equal("first steps that were skipped after an overflow", skipped, overflows))
    _compare_weights(workspace, _kill_and_resume(workspace, script, settings), summary)


def sparse(workspace: Workspace) -> None:
    """Train embedding layers with sparse gradients as :func:`loop` does, and then with divided optimizer state."""
    settings = replace(workspace.settings, shards=max(LEAST_SHARDS, workspace.machine.workers))
    with workspace.python("undisturbed", "sparse.py", settings) as reference:
        summary = reference.end()
    _compare_with_cpu(workspace, "the first steps", reference.result())
    _compare_weights(workspace, _kill_and_resume(workspace, "sparse.py", settings), summary)
    if not plugins.installed().has("sync", "paramserver"):
        return
    # With one owner for each parameter, some worker updates dense parameters without the table of their group.
    options = "--sync=paramserver", "--sync-opt=copies=1"
    with workspace.run("owners", "sparse.py", settings, *options, workers=workspace.machine.workers) as job:
        _compare_weights(workspace, job.end(), summary, "weights under --sync paramserver")


def lora(workspace: Workspace) -> None:
    """Train LoRA under the Trainer on one undisturbed worker, and in a job with a kill and a resume."""
    _require_trainer()
    settings = replace(workspace.settings, shards=workspace.machine.workers)
    with workspace.run("undisturbed", "lora.py", settings, workers=1) as reference:
        summary = reference.end()
    _compare_with_cpu(workspace, "the logits", reference.result())
    _compare_weights(workspace, _kill_and_resume(workspace, "lora.py", settings), summary)


def autosave(workspace: Workspace) -> None:
    """Train LoRA under `orch torchrun` undisturbed, and with `--autosave` through SIGTERM and a resume."""
    _require_trainer(("command", "torchrun"))
    if workspace.machine.kind not in ("cpu", "cuda"):
        raise Skipped(f"this part needs CPUs or GPUs with CUDA or ROCm, not {workspace.machine.kind} devices")
    # NCCL needs a GPU for each rank, and with more than two ranks DDP may round differently after a resume.
    ranks = 1 if workspace.machine.devices == 1 else 2
    words = "lora.py", workspace.settings, f"--nproc-per-node={ranks}"
    with workspace.torchrun("undisturbed", *words) as reference:
        reference.end()
    _compare_with_cpu(workspace, "the logits", reference.result())
    with workspace.torchrun("disturbed", *words, "--autosave=saves").paced() as job:
        job.wait_for("the ranks train", lambda: len(read_steps(job.folder)) >= SOME_STEPS)
        assert job.process is not None
        job.kill(job.process.pid, signal.SIGTERM)
        job.end(INTERRUPTED)
    with workspace.torchrun("disturbed", *words, "--autosave=saves") as resumed:
        resumed.end()
    workspace.claims.append(Claim.equal("steps before and after SIGTERM", len(read_steps(job.folder)), STEPS))
    _compare_weights(workspace, resumed.result(), reference.result())


def speed(workspace: Workspace) -> None:
    """Measure a loop without orch on one device, and with orch on one and on all devices, each with the same batch."""
    with workspace.python("plain", "speed.py", workspace.settings) as job:
        plain = workspace.figures["steps per second without orch"] = _steps_per_s(job)
    for workers in sorted({1, max(1, workspace.machine.devices)}):
        settings = replace(workspace.settings, shards=workers)
        with workspace.run(f"workers-{workers}", "speed.py", settings, "--checkpoint=off", workers=workers) as job:
            job.wait_for_training(workers, SOME_STEPS)
            name = "one worker" if workers == 1 else f"{workers} workers"
            workspace.figures[f"throughput of {name} relative to that"] = workers * _steps_per_s(job) / plain


#: The parts by name, in the order in which they run.
PARTS: Mapping[str, Callable[[Workspace], None]] = {
    "loop": loop,
    "bfloat16": partial(loop, precision="bfloat16"),
    "float16": partial(loop, precision="float16"),
    "accumulate": partial(loop, script="accumulate.py"),
    "sparse": sparse,
    "compile": partial(loop, compiles=True),
    "speed": speed,
    "lora": lora,
    "autosave": autosave,
}


def _kill_and_resume(workspace: Workspace, script: str, settings: Settings) -> dict[str, Any]:
    """Kill a job's main worker, stop the job once its replacement trains, resume it, and return the last summary."""
    workers = workspace.machine.workers
    with workspace.run("disturbed", script, settings, workers=workers).paced() as job:
        job.wait_for_training(workers, SOME_STEPS)
        job.kill_main_worker()
        job.wait_for_training(workers, SOME_STEPS)
        stopped = job.stop()
    workspace.claims.append(Claim.equal("workers that the kill has ended", stopped["restarts"], 1))
    workspace.claims.append(Claim.equal("steps lost by the kill", stopped["lost_steps"], 0))
    with workspace.run("disturbed", script, settings, "--resume", workers=workers) as resumed:
        summary = resumed.end()
    workspace.claims.append(Claim.equal("step of the resume", summary["resumed_at"], stopped["steps"]))
    return summary


def _compare_with_cpu(workspace: Workspace, what: str, result: Mapping[str, float]) -> None:
    text = f"relative error of {what} against float64 on the CPU"
    workspace.claims.append(Claim.at_most(text, result["error"], result["tolerance"]))


def _compare_weights(
    workspace: Workspace, disturbed: Mapping[str, Any], undisturbed: Mapping[str, Any], what: str = "weights"
) -> None:
    found = disturbed["weights_sha256"] or "none"
    expected = undisturbed["weights_sha256"] or "a hash"
    workspace.claims.append(Claim.equal(f"{what} against the undisturbed run", found, expected))


def _steps_per_s(job: Job) -> float:
    """Return a running script's speed over the next seconds. A GPU lags behind its script by a steady few steps."""
    job.wait_for("the first steps are done", lambda: len(read_steps(job.folder)) >= WARM_STEPS)
    first, began = read_steps(job.folder)[-1]
    job.wait_for("the measurement is done", lambda: read_steps(job.folder)[-1][1] >= began + WINDOW_S)
    last, ended = read_steps(job.folder)[-1]
    return (last - first) / (ended - began)


def _require_trainer(*others: tuple[str, str]) -> None:
    """Raise Skipped unless the Trainer, PEFT, orch's plugin for them and the plugins `others` are installed."""
    try:
        plugins.installed().require([("integration", "transformers"), *others])
    except PluginError as error:
        raise Skipped(str(error)) from error
    if absent := [name for name in ("transformers", "accelerate", "peft") if importlib.util.find_spec(name) is None]:
        raise Skipped(f"libraries are missing: run pip install {' '.join(absent)}")
