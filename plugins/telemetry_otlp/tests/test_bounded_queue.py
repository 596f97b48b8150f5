"""Tests of the bounded export queue."""

from hypothesis import given
from hypothesis import strategies as st

from orch_telemetry_otlp.bounded_queue import BoundedQueue


def test_the_oldest_is_dropped_and_counted():
    waiting = BoundedQueue(3)
    waiting.put([1, 2])
    waiting.put([3, 4, 5])
    assert waiting.take(10) == [3, 4, 5]
    assert waiting.dropped == 2


def test_what_is_put_back_is_the_oldest():
    waiting = BoundedQueue(4)
    waiting.put([1, 2, 3])
    taken = waiting.take(2)
    waiting.put([4, 5])
    waiting.put_back(taken)
    assert waiting.take(10) == [2, 3, 4, 5]
    assert waiting.dropped == 1


@given(st.lists(st.tuples(st.sampled_from(["put", "take", "back", "drop"]), st.integers(0, 7)), max_size=40))
def test_nothing_is_lost_without_being_counted(acts):
    waiting, number, out, hand = BoundedQueue(5), 0, 0, []
    for act, count in acts:
        if act == "put":
            waiting.put(range(number, number + count))
            number += count
        elif act == "take":
            out, hand = out + len(hand), waiting.take(count)
        elif act == "back":
            waiting.put_back(hand)
            hand = []
        else:
            waiting.drop(len(hand))
            hand = []
        assert len(waiting) <= 5
    assert number == out + len(hand) + len(waiting) + waiting.dropped
