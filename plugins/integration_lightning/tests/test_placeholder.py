"""A batch hook has its effect. If orch has not foreseen that it needs real batches, it is refused."""

from collections.abc import Mapping
from pathlib import Path

import pytest
import torch

from orch_core.contracts.errors import NeedsTorchrun
from orch_integration_lightning.placeholder import MicroBatch, Placeholder
from tests.support.projects import assert_same_files, run_alone, run_project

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
@pytest.mark.parametrize(
    ("form", "kills"), [("scales and weighs", "w0@batch-0-3"), pytest.param("weighs", "", marks=pytest.mark.thorough)]
)
def test_batch_hooks_give_the_weights_of_plain_lightning(tmp_path, form, kills):
    ended = run_project(tmp_path, SCRIPT, form, kills=kills)
    assert (ended.code, ended.summary["lost_steps"]) == (0, 0), ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", SCRIPT, form))


@pytest.mark.live
@pytest.mark.parametrize(
    ("form", "texts"),
    [
        ("raises", ["ScaleUnseen.on_train_batch_start() uses the batch", "To run the script unchanged: orch torchrun"]),
        pytest.param(
            "catches", ["ScaleUnseen.on_train_batch_start() has tried to use the batch"], marks=pytest.mark.thorough
        ),
        ("weighs unseen", ["a hook sets self.factor between the batches of one optimizer step"]),
    ],
)
def test_a_hook_whose_needs_its_source_does_not_show_is_refused(tmp_path, form, texts):
    ended = run_project(tmp_path, SCRIPT, form)
    assert ended.code == 2, ended.output
    assert [text for text in texts if text not in ended.output] == [], ended.output
