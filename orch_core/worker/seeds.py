"""Seeds for all random numbers.

Before each epoch, each pass, each outer body, and the code after an epoch's batches, the global generators of torch,
numpy and Python are seeded with a number that depends on the job's seed and on what is computed, never on the worker
that computes it. So a shard gets the same dropout on every worker.

``seed_of`` is the first 8 bytes of a SHA-256, big-endian. torch and Python's ``random`` take all of it; numpy's legacy
generator, which takes 32 bits, gets its higher half.
"""

import hashlib
import random
import sys
from typing import Any, NamedTuple

import numpy as np
import torch

from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.worker import accelerator

VERSION = 1


def seed_of(*parts: object) -> int:
    """``seed_of("pass", 7, 3, 4)``: 0 .. 2**64 - 1, from ``orch/1/pass/7/3/4``."""
    text = "/".join(map(str, ("orch", VERSION, *parts)))
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")


def pass_seed(seed: int, step: GlobalStep, shard: Shard) -> int:
    return seed_of("pass", seed, step, shard)


def step_seed(seed: int, step: GlobalStep) -> int:
    """Of the outer body of a step."""
    return seed_of("step", seed, step)


def epoch_seed(seed: int, epoch: int) -> int:
    """Of the code at an epoch's head."""
    return seed_of("epoch", seed, epoch)


def after_seed(seed: int, epoch: int, turn: int) -> int:
    """Of the code after an epoch's loop over batches, of which there may be several. A resumed job may begin there."""
    return seed_of("after", seed, epoch, turn)


def sample_seed(seed: int, epoch: int, index: int) -> int:
    """Of the augmentation of one sample."""
    return seed_of("sample", seed, epoch, index)


def seed_all(value: int, own: torch.Generator | None = None) -> None:
    """torch (the CPU and the accelerator that is in use), numpy, random and, if given, ``run.generator``.

    Not ``torch.manual_seed``: it takes 100 us, because it looks for every backend that torch knows.
    """
    torch.default_generator.manual_seed(value)
    accelerator.seed(value)
    np.random.seed(value >> 32)
    random.seed(value)
    if own is not None:
        own.manual_seed(value)


def seed_sample(value: int) -> None:
    """As :func:`seed_all`, on the CPU alone: loading a sample touches no device."""
    torch.default_generator.manual_seed(value)
    np.random.seed(value >> 32)
    random.seed(value)


class Generators(NamedTuple):
    """The state of this process's global generators on the CPU."""

    torch: torch.Tensor
    numpy: Any
    python: Any

    @classmethod
    def now(cls) -> "Generators":
        return cls(torch.default_generator.get_state(), np.random.get_state(), random.getstate())

    @classmethod
    def seeded(cls, seed: int) -> "Generators":
        """Return the state that the generators would have after seeding, and leave them as they are."""
        before = cls.now()
        seed_sample(seed % 2**64)
        found = cls.now()
        before.put_back()
        return found

    def moved(self, other: "Generators") -> set[str]:
        """Those that have another state there."""
        same_numpy = all(np.array_equal(one, two) for one, two in zip(self.numpy, other.numpy, strict=True))
        same = torch.equal(self.torch, other.torch), same_numpy, self.python == other.python
        return {name for name, is_same in zip(self._fields, same, strict=True) if not is_same}

    def put_back(self) -> None:
        torch.default_generator.set_state(self.torch)
        np.random.set_state(self.numpy)
        random.setstate(self.python)


def fingerprint(device: torch.device) -> str:
    """What the bits of this process's kernels depend on. Members of one job must agree in it."""
    parts = [
        f"torch {torch.__version__}",
        f"numpy {np.__version__}",
        f"python {sys.version_info[0]}.{sys.version_info[1]}",
    ]
    parts.append(f"cpu {torch.backends.cpu.get_cpu_capability()}")
    return ", ".join([*parts, *accelerator.kernels(device)])
