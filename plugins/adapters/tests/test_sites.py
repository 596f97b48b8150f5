"""Which questions for the main process make a job wait for it, and which uses of the world size are refused."""

import sys
from types import ModuleType
from unittest.mock import MagicMock

import pytest

from orch_adapters import world_size
from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.worker.user_code import main_sites as sites


@pytest.fixture
def execute(tmp_path, monkeypatch):
    def execute(source, **names):
        script = ModuleType("__main__")
        vars(script).update(names, __file__=str(tmp_path / "train.py"), a=MagicMock())
        (tmp_path / "train.py").write_text(source)
        monkeypatch.setitem(sys.modules, "__main__", script)
        monkeypatch.setattr(sites, "is_own_module", "__main__".__eq__)
        exec(compile(source, script.__file__, "exec"), vars(script))

    return execute


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("if a.is_main_process: a.mkdir()\ntrain()", []),
        ("train()\nif a.is_main_process: print(1)", []),
        ("train()\na.save_model()", []),
        ("train()\nif a.local_rank != -1: a.to(a.local_rank, a.experiment)", []),
        ("train()\nif a.local_rank in [-1, 0]: a.write()", [(2, False, False)]),
        ("train()\nif a.is_main_process: print(a())", [(2, True, False)]),
        ("def setup():\n if a.is_global_zero: a.write()\ntrain()", []),
        ("bar = a.tqdm(disable=not a.is_main_process)\ntrain()\nif bar: a.write()", []),
        ("train()\nif a.is_main_process: a.write()", [(2, True, False)]),
        ("train()\nif a.is_main_process: print(1, file=a)", [(2, True, False)]),
        ("for _ in [1]:\n a.write(main=a.is_main_process)\n train()", [(2, True, True)]),
        ("main = a.process_index == 0\nfor _ in train():\n if main: a.write()", [(3, False, True)]),
        ("log = None\nif a.is_main_process: log = a\nfor _ in train():\n if log: log.write()", [(4, False, True)]),
        ("@a.rank_zero_only\ndef on_train_epoch_end(): pass\ntrain()", [(2, False, True)]),
        ("def is_main_process(): return a() == 0\ntrain()\na(is_main_process())", [(3, False, False)]),
        ("noise = a.make(a.process_index)\nfor _ in train():\n if noise is not None: a.apply()", []),
        ("def on_save(): a.save_model()\ntrain()", [(1, False, True)]),
    ],
)
def test_scanning_a_script_for_rank_0_checks_finds_those_that_can_run_during_or_after_training(
    execute, source, expected
):
    found = []
    execute(source, train=lambda: found.extend(sites.find_sites(sys._getframe(1))) or [])
    assert [(site.lines.start, site.is_watched, site.in_training) for site in found] == expected


@pytest.mark.parametrize(
    ("before", "statement", "identity"),
    [
        ("main = a.is_main_process", "if main and a.due: a.write()", {"main"}),
        ("a.is_main_process = a.process_index == 0", "if a.is_main_process: a.write()", {"a"}),
        ("import os", "if os.environ.get('RANK', '0') == '0': a.write()", {"os"}),
        ("def first(): return a.is_main_process", "if first(): a.write()", {"first"}),
        ("def is_main_process(): return a.get_rank() == 0", "if is_main_process(): a.write()", {"is_main_process"}),
        ("def first():\n rank = a.get('RANK')\n return rank == 0", "main = first()\n if main: a.write()", {"main"}),
        ("def due(step): return step > 1 and a.is_main_process", "if due(_): a.write()", {"due"}),
        ("main = a.is_main_process", "if main: break", None),
        ("pass", "if a.is_main_process: a.write()", None),
    ],
)
def test_a_hand_written_rank_check_is_selected_for_line_tracing_unless_its_body_breaks_out_of_a_loop(
    execute, before, statement, identity
):
    found = []
    source = f"{before}\nfor _ in train():\n {statement}"
    execute(source, train=lambda: found.extend(sites.find_sites(sys._getframe(1))) or [])
    assert min(site.lines.start for site in found) > before.count("\n") + 1
    assert [site.identity for site in found if site.is_traced] == ([identity] if identity else [])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("batch = 8 // t.world_size\nif a.global_rank == 0: a.manual_seed(a.global_rank)", [4]),
        ("a.split_dataset_by_node(a, a.global_rank, t.world_size)\nrate = t.world_size", [1, 4]),
        ("rows = a[a.global_rank :: t.world_size]", None),
        ("keep = 7 % t.world_size == a.global_rank", None),
        ("per_device = a[a.local_rank :: t.world_size]", None),
        ("rank = a.global_rank\nrows = a[rank :: t.world_size]", None),
        ("rank = int(a.get('RANK', 0))\nif rank: a.step(t.world_size)", [4]),
        ("if t.world_size > 1: a.distributed.barrier()", [1]),
        ("rank, size = a.process_index, t.world_size", None),
    ],
)
def test_reading_world_size_gives_the_rank_count_but_gives_1_or_raises_if_used_to_split_data(
    execute, monkeypatch, source, expected
):
    monkeypatch.setattr(world_size, "adapter_session", lambda: MagicMock(has_ended=False))
    seen = []

    class Trainer:
        @property
        def world_size(self):
            seen.append(world_size.world_size_for(sys._getframe(1), 4))
            return seen[-1]

    if expected is None:
        with pytest.raises(NeedsTorchrun, match="computes with the rank in .*train.py"):
            execute(source, t=Trainer())
    else:
        execute(source, t=Trainer())
        assert seen == expected
