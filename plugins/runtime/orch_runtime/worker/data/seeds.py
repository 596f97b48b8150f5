"""Random seeds that do not depend on which worker does the work.

The global generators of torch, numpy and Python are reseeded at four points: before each epoch, before each pass, after
the last pass of each step, and after each loop over batches. Each seed is derived from the seed of the training
(see `resume/training_seed.py`) and a position, such as the step and shard. So a shard gets the same dropout on every
worker.

A seed is the first 8 bytes of a SHA-256 hash, read as a big-endian integer. torch and Python's ``random`` use all 64
bits. numpy's legacy generator accepts only 32 bits, and gets the upper half.
"""

import functools
import hashlib
import random
from typing import Any, NamedTuple

import numpy as np
import torch

from orch_core.contracts.ids import GlobalStep, Shard
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.internals.seed_calls import seed_numpy, seed_python

VERSION = 1
AHEAD = 32  # steps whose seeds are computed together


def seed_of(*parts: object) -> int:
    """Derive a 64-bit seed from `parts`. For example, ``seed_of("pass", 7, 3, 4)`` hashes ``orch/1/pass/7/3/4``."""
    return _hashed("/".join(map(str, ("orch", VERSION, *parts))))


def _hashed(text: str) -> int:
    """Return the seed for `text`. The seed of every sample calls this directly, to save the join."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")


@functools.lru_cache(maxsize=1024)
def _of_steps(pattern: str, block: int) -> list[int]:
    """Return the seeds of `AHEAD` steps. After a pass, the CPU's caches are cold, and the first hash costs the most."""
    return [_hashed(f"orch/{VERSION}/{pattern.format(step)}") for step in range(block * AHEAD, (block + 1) * AHEAD)]


def pass_seed(seed: int, step: GlobalStep, shard: Shard) -> int:
    return _of_steps(f"pass/{seed}/{{}}/{shard}", step // AHEAD)[step % AHEAD]


def micro_batch_seed(seed: int, index: int) -> int:
    """Return the seed for a micro-batch of ``run.steps``, which does not depend on the number of shards."""
    return seed_of("micro-batch", seed, index)


def slice_seed(seed: int, number: int) -> int:
    """Return the random seed for one of the processes of a worker that divide a shard's samples among them.

    `seed` is the seed of the whole shard, and `number` is the index of that process's portion of the samples.
    """
    return seed_of("slice", seed, number) if number else seed


def step_seed(seed: int, step: GlobalStep) -> int:
    """Return the seed for the code that follows a step's backward passes, such as ``optimizer.step()``."""
    return _of_steps(f"step/{seed}/{{}}", step // AHEAD)[step % AHEAD]


def epoch_seed(seed: int, epoch: int) -> int:
    """Return the seed for the code at the start of an epoch."""
    return seed_of("epoch", seed, epoch)


def after_seed(seed: int, epoch: int, turn: int) -> int:
    """Return the random seed for the script's code after a loop over batches.

    That code needs its own seed because a resumed job may start there. An epoch can have several loops over batches,
    and `turn` is the index of the one that has ended.
    """
    return seed_of("after", seed, epoch, turn)


def end_seed(seed: int) -> int:
    """Return the seed for the script's code after training, which a new worker may reach without running any epoch."""
    return seed_of("end", seed)


def sample_seed(seed: int, epoch: int, index: int) -> int:
    """Return the seed for loading and augmenting one sample."""
    return _hashed(f"orch/{VERSION}/sample/{seed}/{epoch}/{index!s}")


def seed_all(value: int, own: torch.Generator | None = None) -> None:
    """Seed torch (the CPU and an accelerator in use), numpy, random, and the generator `own` if it is given.

    This avoids ``torch.manual_seed``, which takes 100 us because it checks every backend that torch knows.
    """
    seed_sample(value)
    accelerator.seed(value)
    if own is not None:
        own.manual_seed(value)


def seed_sample(value: int) -> None:
    """Seed the CPU generators of torch, numpy and random. Loading a sample does not use the accelerator."""
    torch.default_generator.manual_seed(value)
    seed_numpy(value >> 32)
    seed_python(value)


class Generators(NamedTuple):
    """A snapshot of the CPU generators of torch, numpy and random. As a context manager, it restores them on exit."""

    torch: torch.Tensor
    numpy: Any
    python: Any

    @classmethod
    def now(cls) -> Generators:
        return cls(torch.default_generator.get_state(), np.random.get_state(), random.getstate())

    @classmethod
    def seeded(cls, seed: int) -> Generators:
        """Return the state that the generators would have after seeding, and leave them as they are."""
        with cls.now():
            seed_sample(seed % 2**64)
            return cls.now()

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.put_back()

    def moved(self, other: Generators) -> set[str]:
        """Return the names of the generators whose state differs in `other`."""
        same_numpy = all(np.array_equal(left, right) for left, right in zip(self.numpy, other.numpy, strict=True))
        same = torch.equal(self.torch, other.torch), same_numpy, self.python == other.python
        return {name for name, is_same in zip(self._fields, same, strict=True) if not is_same}

    def put_back(self) -> None:
        torch.default_generator.set_state(self.torch)
        np.random.set_state(self.numpy)
        random.setstate(self.python)
