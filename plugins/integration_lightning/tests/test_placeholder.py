"""A hook that uses its batch is refused, because it gets a placeholder without samples."""

from collections.abc import Mapping
from pathlib import Path

import pytest
import torch

from orch_core.contracts.errors import NeedsTorchrun
from orch_integration_lightning.placeholder import MicroBatch, Placeholder
from tests.support.projects import run_project

SCRIPT = Path(__file__).parent / "scripts" / "uses_batch.py"
USES = {
    "attribute": lambda batch: batch.image,
    "size": lambda batch: batch.size(0),
    "graph's batch": lambda batch: batch.batch,
    "assignment": lambda batch: setattr(batch, "image", 0),
    "item": lambda batch: batch["image"],
    "item assignment": lambda batch: batch.__setitem__("image", 0),
    "arithmetic": lambda batch: batch / 255,
    "hasattr": lambda batch: hasattr(batch, "image"),
    "class": lambda batch: isinstance(batch, list | tuple),
    "abstract class": lambda batch: isinstance(batch, Mapping),
    "helper": lambda batch: torch.is_tensor(batch),
}


@pytest.mark.parametrize("use", USES)
def test_a_placeholder_refuses_the_users_code_and_names_it(use):
    with pytest.raises(NeedsTorchrun, match=r"^<lambda>\(\) uses the batch"):
        USES[use](Placeholder(MicroBatch(None, 0, 4)))


@pytest.mark.parametrize(
    "module", ["lightning.pytorch.loops.training_epoch_loop", "orch_runtime.worker.variables.script_variables"]
)
def test_lightning_and_orch_may_inspect_a_placeholder(module):
    names = {"__name__": module, "batch": Placeholder(MicroBatch(None, 0, 4)), "Mapping": Mapping}
    assert not eval("isinstance(batch, Mapping) or hasattr(batch, 'to')", names)


@pytest.mark.live
def test_a_type_test_in_a_hook_is_refused_with_a_torchrun_command(tmp_path):
    ended = run_project(tmp_path, SCRIPT, "raises")
    assert ended.code == 2, ended.output
    assert "Scale.on_train_batch_start() uses the batch" in ended.output
    assert "To run the script unchanged: orch torchrun" in ended.output


@pytest.mark.live
def test_a_hook_that_catches_the_refusal_is_named(tmp_path):
    ended = run_project(tmp_path, SCRIPT, "catches")
    (warning,) = ended.summary["warnings"]
    assert warning.startswith("Scale.on_train_batch_start() has tried to use the batch")
