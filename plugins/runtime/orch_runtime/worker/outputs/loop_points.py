"""The points in a script's training loop at which a new or resumed worker can begin."""

from enum import IntEnum
from typing import NamedTuple


class Place(IntEnum):
    """A place in the loop. The values give the order in which a script passes them between two steps of an epoch."""

    EPOCH = 0  # before the code at the top of an epoch
    AFTER_BATCHES = 1  # before the code that follows a loop over batches
    BATCH = 2  # before the loop's body
    END = 3  # before the code after training


class Point(NamedTuple):
    """A moment of the training, after `step` steps. Later moments compare as greater.

    A point also names the code that runs from there to the next point.
    """

    step: int
    epoch: int
    place: int  # a `Place`


BEFORE_TRAINING = Point(-1, 0, Place.EPOCH)
