"""The reasons why an undisturbed run cannot serve for a comparison."""

import re

from orch_check.blocked_writes import FILL_CACHE
from orch_check.findings import TORCHRUN
from orch_check.report import NOT_CHECKED, SCRIPT_FAILS, Error
from orch_check.sandboxed_run import Outcome, Setup
from orch_check.trace_files import FRAMEWORK, HELD_AT_END, MAIN, PLAIN, Trace

NETWORK_ERROR = re.compile(
    r"Connect\w*Error|URLError|gaierror|OfflineMode|Network is unreachable|Could not resolve host|name resolution"
)
#: How Hugging Face's libraries report a model, data set or file that they would have to download.
UNCACHED_ERROR = re.compile(r"LocalEntryNotFoundError|in the cached files|Couldn't reach '.*' on the Hub")
FEWEST_STEPS = 3


def reference_error(plain: Outcome, setup: Setup) -> Error | None:
    """Return the error of a reference run that has failed or has not trained, or None."""
    trace = plain.traces.get(PLAIN, Trace())
    if plain.failure:
        hint = _hint(plain.error, setup)
        message = f"The script fails under {setup.reference}, so nothing was checked: {plain.failure}. {hint}"
        return Error(SCRIPT_FAILS, message.strip(), plain.output)
    if HELD_AT_END in trace.facts and len(trace.steps) < FEWEST_STEPS:
        message = "The script makes too few steps before it could reach its end: give it more data, or add --allow-end."
        return Error(NOT_CHECKED, message)
    if not trace.steps:
        message = "The script ends without a step of a torch.optim.Optimizer: give it arguments that make it train."
        return Error(NOT_CHECKED, message, plain.output)
    if setup.ranks and trace.ranks != setup.ranks:
        message = (
            "Under torchrun each process of the script trains by itself, so there is no reference for "
            "--per-worker-batches. That option is for scripts with the Trainer, Accelerate or Lightning."
        )
        return Error(NOT_CHECKED, message)
    return None


def job_error(job: Outcome, setup: Setup) -> Error | None:
    """Return the error of an undisturbed job that has failed or has not trained on orch, or None."""
    if job.failure:
        message = f"The script runs under {setup.reference}, but not on two workers: {job.failure}."
        uses_framework = any(FRAMEWORK in trace.facts for trace in job.traces.values())
        remedy = f"Fix the error above, or use {TORCHRUN}." if uses_framework else "Fix the error above."
        return Error(NOT_CHECKED, f"{message} {remedy}", job.output)
    if any(not worker.endswith(".1") for worker in job.traces):
        message = "A worker has died in the job without a kill. Check that this machine has memory for two workers."
        return Error(NOT_CHECKED, message, job.output)
    if all(step.position[0] < 0 for step in job.traces.get(MAIN, Trace()).steps):
        message = (
            "None of the script's first optimizer steps is made on orch: loop over run.epochs() or use a supported "
            "framework (docs/reference/training-api.md). If other steps come before its training, raise --steps."
        )
        return Error(NOT_CHECKED, message)
    return None


def _hint(error: str, setup: Setup) -> str:
    """Return advice for the `error` of a reference run, or "" if the error shows no cause that the check knows."""
    if "No module named 'orch'" in error:
        return "orch's Python package is called orch_core: write `import orch_core as orch`."
    if UNCACHED_ERROR.search(error):
        return f"It needs a file that is not in Hugging Face's cache. {FILL_CACHE}"
    if NETWORK_ERROR.search(error) and not setup.sandbox.has_network:
        return "The check gives it no network: let it download its data beforehand, or add --allow-network."
    return ""
