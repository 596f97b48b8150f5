"""A broadcast that cannot be delivered is compared with the main worker's value, or else causes a doubt."""

from types import SimpleNamespace

from orch_adapters.collectives.calls import Collectives
from orch_runtime.api.training import decode, encode


def worker(value, *, is_main):
    errors, doubts = [], []
    session = SimpleNamespace(is_main=is_main, is_before_exchange=False, refuse=errors.append, doubt=doubts.append)
    collectives = Collectives(session)
    collectives.note_broadcast("broadcast() in train.py:1", value)
    return collectives, errors, doubts


def test_a_worker_without_a_shard_compares_its_value_with_the_main_workers():
    main, _, _ = worker([True], is_main=True)
    for value, expected in (([True], 0), ([False], 1)):
        other, errors, doubts = worker(value, is_main=False)
        other.check_broadcasts(decode(encode({"sent": main.broadcasts}))["sent"])
        assert (len(errors), doubts) == (expected, [])


def test_a_value_that_cannot_be_compared_with_the_main_workers_causes_a_doubt():
    for is_main in (False, True):
        collectives, errors, doubts = worker([True], is_main=is_main)
        collectives.check_broadcasts()
        assert (errors, len(doubts)) == ([], int(not is_main))
