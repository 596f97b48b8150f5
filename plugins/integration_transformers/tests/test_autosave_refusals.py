"""The Trainers that `orch torchrun --autosave` refuses before their first step."""

from types import SimpleNamespace

import pytest

from orch_integration_transformers.autosave import stages


@pytest.mark.parametrize(
    ("version", "feature", "text"),
    [
        ("5.4.0", "", "5.4.0 is not tested"),
        ("9.0.0", "", "9.0.0 was not tried"),
        ("5.27.0", "is_deepspeed_enabled", "DeepSpeed"),
        ("5.27.0", "is_distributed_loading_by_transformers", "DistributedConfig"),
    ],
)
def test_a_trainer_whose_resume_cannot_be_trusted_is_refused(monkeypatch, version, feature, text):
    monkeypatch.setattr(stages, "transformers", SimpleNamespace(__version__=version))
    args = SimpleNamespace(auto_find_batch_size=False, ignore_data_skip=False)
    trainer = SimpleNamespace(**{"args": args, "is_deepspeed_enabled": False, "is_fsdp_enabled": False, feature: True})
    assert [text in why for why in stages._objections(trainer, None)] == [True]
