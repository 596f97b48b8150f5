"""Streams of numbers, as people write them."""

import random

from torch.utils.data import IterableDataset, get_worker_info


def lane():
    info = get_worker_info()
    return (0, 1) if info is None else (info.id, info.num_workers)


class Numbers(IterableDataset):
    given = 0  # by all copies in this process

    def __init__(self, stop, start=0):
        self.all = range(start, stop)

    def __iter__(self):
        mine, count = lane()
        for number in self.all[mine::count]:
            Numbers.given += 1
            yield number


class Resumable(Numbers):
    at = loaded = 0

    def __iter__(self):
        mine, count = lane()
        self.at, self.loaded = self.loaded, 0
        for number in self.all[mine::count][self.at :]:
            Numbers.given += 1
            self.at += 1
            yield number

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.loaded = state["at"]


class Augmented(Resumable):
    def __iter__(self):
        return (number + random.random() / 2 for number in super().__iter__())


class Whole(Numbers):
    def __iter__(self):
        return iter(self.all)


class Unrepeatable(Numbers):
    def __iter__(self):
        mine = list(super().__iter__())
        return iter(random.SystemRandom().sample(mine, len(mine)))
