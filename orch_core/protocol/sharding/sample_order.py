"""Which samples a shard reads: a pure function of seed, epoch, batch and shard, so a reader has no state to recover.

Epoch e's order is the stable argsort of N raw 64-bit words of the Philox bit generator keyed (seed, e). numpy
guarantees the streams of its bit generators, not those of ``Generator``'s methods. A batch reads the next B positions
of its epoch's order (:func:`batch_from`), and each shard a slice of them (:func:`cut`). So an epoch can go on from any
position, also with another batch size than before.
"""

import functools

import numpy as np
import numpy.typing as npt

from orch_core.contracts.errors import ConfigurationError

Indices = npt.NDArray[np.int64]

_WORD = 2**64


def epoch_order(seed: int, epoch: int, samples: int, *, shuffle: bool = True) -> Indices:
    """The order of epoch `epoch`: int64 of shape (samples,)."""
    if not shuffle:
        return np.arange(samples, dtype=np.int64)
    key = np.array([seed % _WORD, epoch], dtype=np.uint64)
    words = np.random.Philox(key=key).random_raw(samples)
    return np.argsort(words, kind="stable").astype(np.int64)


def batches_in(samples: int, batch_size: int, *, drop_last: bool = False) -> int:
    """How many batches an epoch has, as a DataLoader counts them."""
    return samples // batch_size if drop_last else -(-samples // batch_size)


def batch_from(start: int, samples: int, batch_size: int, *, drop_last: bool = False) -> range:
    """The positions that the next batch reads when `start` positions of the order are done. Empty: there is none."""
    stop = min(start + batch_size, samples)
    return range(start, start if drop_last and stop < start + batch_size else stop)


@functools.lru_cache(maxsize=256)
def cut(size: int, shards: int, batch_size: int) -> tuple[int, ...]:
    """Where the shards of a batch of `size` samples begin, and where the last one ends: shards + 1 offsets.

    Sizes differ by one sample at most among the shards that have any. A short last batch is cut into fewer, empty ones
    at the end, if otherwise a shard got a single sample although the usual ones get more: BatchNorm cannot work on one.
    """
    filled = min(shards, size)
    if size < batch_size and batch_size >= 2 * shards:
        filled = min(filled, max(1, size // 2))
    return (*(size * shard // filled for shard in range(filled + 1)), *[size] * (shards - filled))


def check_batch(samples: int, batch_size: int, *, drop_last: bool = False) -> None:
    """Raise ConfigurationError for sizes that make no batch."""
    if samples < 1:
        raise ConfigurationError("the data set is empty: give batches() one with at least one sample")
    if type(batch_size) is not int or batch_size < 1:
        raise ConfigurationError(
            f"batch_size is {batch_size!r}: it is the size of the global batch, a whole number of at least 1"
        )
    if drop_last and samples < batch_size:
        raise ConfigurationError(
            f"drop_last=True leaves out the only batch: there are {samples} samples, and batch_size is {batch_size}"
        )
