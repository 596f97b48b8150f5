from orch_core.agent.spawn.local_indices import LocalIndices


def test_workers_have_the_lowest_numbers_that_no_living_one_has():
    slots = LocalIndices()
    assert [slots.give(worker, workers) for worker, workers in (("w0.1", ()), ("w3.1", ("w0.1",)))] == [0, 1]
    assert slots.give("w5.1", ["w0.1", "w3.1"]) == 2
    assert slots.give("w0.2", ["w3.1", "w5.1"]) == 0
    assert slots.give("w7.1", ["w0.2", "w5.1"]) == 1
