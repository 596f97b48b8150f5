"""The loader for ``run.steps``, the kind of training loop in which the script reads its own data.

Instead of samples, this loader provides numbers that tell the script which micro-batches to read.
"""

import torch

from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.sample_probes import Probe
from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.data.sampling import ReadingOrder

ENDLESS = range(2**48)
CHECKSUM = 1  # of the sample order; constant, so that a job resumes at the next index even if `count` has changed


class MicroBatchIndices(IndexedLoader):
    """The loader behind ``run.steps``, which yields the numbers of micro-batches instead of samples.

    It counts 0, 1, 2, ... in one endless epoch. Each step gets the next `count` numbers.
    """

    adds_passes = True
    is_only_loop = True

    def __init__(self, count: int, seed: int) -> None:
        super().__init__(ENDLESS, count, seed=seed, device=torch.device("cpu"), shuffle=False)

    def order_of(self, epoch: int, turn: int) -> ReadingOrder:
        return ReadingOrder(ENDLESS, self.sampling.batch_size, CHECKSUM)

    def load(self, task: ShardSamples) -> list[int]:
        return [*task.own]

    def probe(self, start: int, times: int) -> list[Probe]:
        return []  # the script reads its data itself

    def read(self, task: ShardSamples) -> list[int]:
        return [*task.own]

    def collate(self, samples: list[int]) -> int:
        (index,) = samples
        return index

    def describe(self, task: ShardSamples) -> str:
        first = task.samples[0]
        last = task.samples[-1]
        return f"micro-batch {first}" if first == last else f"micro-batches {first} to {last}"
