"""The restriction of orch's background threads to tensor operations without intra-op parallelism.

With `--threads N`, every thread that runs a large operation gets its own OpenMP team of N threads, and keeps it until
it ends. Once all teams together have more threads than there are cores, libgomp lets them sleep between operations
instead of spinning. So even an idle second team slows every operation of the script.
"""

import ctypes

import torch

# torch loads its OpenMP runtime into the global namespace. Builds without OpenMP have one pool for all threads.
_omp_set_num_threads = getattr(ctypes.CDLL(None), "omp_set_num_threads", None)


def compute_serially() -> None:
    """Make the calling thread run all its later tensor operations alone, without affecting other threads.

    `torch.set_num_threads(1)` would also apply to threads that the script starts later, and change their results.
    """
    threads = torch.get_num_threads()  # a thread's first call applies torch's number, so it must come before ours
    if threads > 1 and _omp_set_num_threads is not None:
        _omp_set_num_threads(1)
