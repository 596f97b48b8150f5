"""A profile charges each sample to orch's module or to the script, whichever is innermost."""

import runpy
from pathlib import Path

shares = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "step_profile.py"))["shares"]

ADAPTER = "step (/orch/plugins/adapters/orch_adapters/steps.py:10)"
GUARD = "look (/orch/plugins/guard/orch_guard/spikes.py:20)"
FORWARD = "forward (/venv/torch/nn/modules/linear.py:30)"
NORM = "norm (/venv/torch/_tensor.py:40)"
LOOP = "run (/python/asyncio/events.py:50)"


def test_a_wrapper_is_not_charged_for_the_model_but_for_its_own_tensor_operations():
    stacks = [f"{ADAPTER};{FORWARD} 5\n", f"{ADAPTER} 1\n", f"{FORWARD};{GUARD};{NORM} 2\n", f"{LOOP} 2\n"]
    assert shares(stacks) == {"the script": 0.5, "orch_guard.spikes": 0.2, "other": 0.2, "orch_adapters.steps": 0.1}
