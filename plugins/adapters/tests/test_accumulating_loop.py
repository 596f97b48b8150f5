"""A job does not continue an optimizer step whose first gradients its checkpoint lacks."""

from types import SimpleNamespace

import pytest

from orch_adapters.accumulating_loop import LOST_SUMS, Window


@pytest.mark.parametrize(
    ("has_sums", "is_in_step", "expected"), [(True, True, [LOST_SUMS]), (True, False, []), (False, True, [])]
)
def test_a_checkpoint_from_within_an_optimizer_step_is_refused_at_the_next_batch(has_sums, is_in_step, expected):
    refusals = []
    session = SimpleNamespace(at_script_end=[], is_in_step=is_in_step, refuse=refusals.append)
    window = Window(SimpleNamespace(session=session), lambda: (0, True))
    window.load_state_dict({"obstacles": {}, "has_sums": has_sums})
    window.show()
    assert refusals == expected
