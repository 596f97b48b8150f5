"""A stand-in keeps its attribute in existence, although listings of the script's variables leave it out."""

from types import SimpleNamespace

import torch

from orch_adapters.stand_ins import TOO_LARGE, StandIns, for_sending
from orch_runtime.api.variables import SENT_BYTES, ScriptObjects, Snapshot

PATH = ("script", "model", "_maps")


def test_undoing_a_pass_puts_the_stand_in_back():
    model = SimpleNamespace(_maps=None)
    objects = ScriptObjects({"script": {"model": model}})
    stand_ins = StandIns(SimpleNamespace(refuse=print, warn=print))
    stand_ins.put(objects.table(), PATH)
    before = Snapshot(objects)
    model._maps = torch.zeros(SENT_BYTES + 1, dtype=torch.uint8)
    assert for_sending(before.changes()) == {PATH: TOO_LARGE}
    stand_ins.restore(before, [PATH])
    assert not isinstance(model._maps, torch.Tensor | None)
