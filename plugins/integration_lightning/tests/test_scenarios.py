"""Small LightningModules give the numbers of plain Python on three shards, and batches are split where that is safe."""

import os
from pathlib import Path

import pytest

from tests.support import scenarios

pytestmark = [pytest.mark.live, pytest.mark.timeout(600), pytest.mark.always]

SCRIPT = Path(__file__).parent / "scripts" / "module_scenarios.py"
ENVIRONMENT = {"PYTHONPATH": older} if (older := os.environ.get("LIGHTNING")) else {}
BATCH = 9

# By scenario: whether the loader's batches are split, and what the one message has to name.
EXPECTED = {
    "arguments of log": (True, None),
    "accumulation": (True, None),
    "outputs": (True, None),
    "outputs, three batches": (False, None),
    "root of a mean": (False, "self.log('root')"),
    "macro F1": (True, None),
    "macro F1, two batches": (True, None),
    "Pearson": (False, "self.trained"),
    "confusion matrix": (True, None),
    "buffer": (True, None),
    "batch sampler": (True, None),
    "WebLoader": (True, None),
    "WebLoader with stages, three batches": (False, "every worker reads all of WebLoader"),
    "DataLoader subclass": (False, None),
}
IN_CI = [
    "arguments of log",
    "outputs",
    "root of a mean",
    "macro F1, two batches",
    "confusion matrix",
    "batch sampler",
    "WebLoader with stages, three batches",
]


@pytest.mark.parametrize("names", scenarios.by_tier(EXPECTED, IN_CI))
def test_a_module_computes_and_logs_what_it_does_under_plain_python(tmp_path, names):
    found = scenarios.run(SCRIPT, tmp_path, names, ENVIRONMENT)
    scenarios.check(found, {name: EXPECTED[name] for name in names}, BATCH)


def test_hooks_see_each_batchs_objects_even_if_they_cannot_be_sent(tmp_path):
    (found,) = scenarios.run(SCRIPT, tmp_path, ["unsendable objects, two batches"], ENVIRONMENT).values()
    assert found.ours == pytest.approx(found.plain, abs=1e-4), found.error
    assert "so every worker computes such a batch again" in str(found.messages)


@pytest.mark.thorough
def test_several_devices_end_the_job_only_if_joining_their_batches_or_a_broadcast_changes_a_value(tmp_path):
    names = ["joined stream", "joined BatchNorm", "joined stream, sum", "broadcasts"]
    stream, normalized, summed, broadcasts = scenarios.run(SCRIPT, tmp_path, names, ENVIRONMENT).values()
    assert [(one.error, bool(one.ours)) for one in (stream, normalized)] == [("", True)] * 2
    assert "keep them apart with --per-worker-batches --shards 2" in summed.error
    lines = SCRIPT.read_text().splitlines()
    line = next(number for number, text in enumerate(lines, 1) if "broadcast(loss.item()" in text)
    assert f"strategy.broadcast() in module_scenarios.py:{line} has different values" in broadcasts.error


@pytest.mark.thorough
def test_a_hook_that_sets_an_attribute_too_late_and_a_stream_of_whole_batches_cause_warnings(tmp_path):
    found = scenarios.run(SCRIPT, tmp_path, ["hook between batches", "WebLoader with stages"], ENVIRONMENT)
    (late,) = found.pop("hook between batches").messages
    assert "a hook sets self.weight between the batches" in late
    staged = found.pop("WebLoader with stages")
    assert staged.ours == pytest.approx(staged.plain, abs=1e-4)
    assert "because the stream gives whole batches" in staged.messages[0]
