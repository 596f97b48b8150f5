"""A rank's gradient is weighted by its tokens exactly if the Trainer's loss is divided by their number."""

from types import SimpleNamespace

import pytest

from orch_integration_transformers.steps import Steps


def weigh(*batches):
    """Return one rank's weights and the refusals, for pairs of a token count and the loss as a function of it."""
    steps, refusals = Steps.__new__(Steps), []
    steps._trainer = SimpleNamespace(args=SimpleNamespace(average_tokens_across_devices=True, device="cpu"))
    steps._training = SimpleNamespace(ranks=1, session=SimpleNamespace(refuse=refusals.append))
    steps._uses_items, steps._assumed_uses = None, set()
    steps._probe = lambda piece, items: piece.loss(items)
    pieces = [SimpleNamespace(counts={"items": tokens}, loss=loss) for tokens, loss in batches]
    return [steps._weigh_rank([piece]) for piece in pieces], refusals


def divided(items):
    return 2.0 + 5 / int(items)


def undivided(items):
    return 2.0


@pytest.mark.parametrize(("loss", "weight"), [(undivided, None), (divided, 50)])
def test_numerical_noise_does_not_affect_whether_ranks_are_weighted_by_token_count(loss, weight):
    noise = iter([1.0, 1.01])
    assert weigh((50, lambda items: loss(items) * next(noise))) == ([weight], [])


@pytest.mark.parametrize(
    ("first", "later", "weights", "refusals"),
    [
        ((7, lambda items: float(0 / items)), divided, [7, 50], 0),
        ((7, lambda items: 0.0), undivided, [None, None], 0),
        ((7, lambda items: 0.0), divided, [None, 50], 1),
        ((0, divided), divided, [0, 50], 0),
        ((0, undivided), undivided, [0, None], 1),
    ],
)
def test_a_wrong_guess_about_rank_weighting_in_the_first_batch_ends_the_job(first, later, weights, refusals):
    found, refused = weigh(first, (50, later))
    assert (found, len(refused)) == (weights, refusals)
