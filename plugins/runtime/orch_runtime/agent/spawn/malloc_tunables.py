"""The settings of glibc's allocator for workers, which they receive in GLIBC_TUNABLES unless the user has set it."""

import platform
from pathlib import Path

#: Each step frees its gradients and activations. glibc returns blocks larger than 32 MB to the kernel immediately, and
#: the kernel zeroes them again for the next step, 4 KiB at a time, which can take most of a large model's step. With
#: these settings workers keep the memory, in huge pages. The last setting makes copies that are larger than the CPU
#: cache bypass it; glibc's own threshold is too high where caches appear larger than they are, as on virtual machines.
LARGE_MODELS = (
    f"glibc.malloc.hugetlb=1:glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold={2**40}"
    f":glibc.cpu.x86_non_temporal_threshold={32 << 20}"
)
#: FSDP allocates and frees each layer in each pass. With the settings above, the heap would grow past the whole model.
#: So large blocks go back to the kernel. They consist mostly of huge pages; smaller ones would cost a fault per 4 KiB.
SHARDED_MODELS = f"glibc.malloc.hugetlb=1:glibc.malloc.mmap_threshold={16 << 20}:glibc.malloc.trim_threshold={64 << 20}"
#: To align a tensor, glibc allocates a few more bytes, and frees what is left at both ends. Older versions put these
#: remainders into the thread's cache, where they cannot merge with the tensor's block once that is free. The block is
#: then too small for the next tensor of the same size, and a loop that accumulates gradients leaves a dozen such holes.
#: Without the cache, small operations are a few percent slower. So hosts whose tensors are on GPUs keep it.
NO_THREAD_CACHE = "glibc.malloc.tcache_count=0"
MERGES_REMAINDERS = (2, 39)  # a version of glibc that is known not to need that setting
GPU_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # of NVIDIA, AMD and WSL


def malloc_tunables(procs_per_worker: int = 1) -> str:
    """Return the value of GLIBC_TUNABLES for the workers of this host."""
    if procs_per_worker > 1:
        return SHARDED_MODELS
    library, version = platform.libc_ver()
    leaves_holes = library == "glibc" and tuple(map(int, version.split(".")[:2])) < MERGES_REMAINDERS
    has_gpu = any(Path(name).exists() for name in GPU_FILES)
    return f"{LARGE_MODELS}:{NO_THREAD_CACHE}" if leaves_holes and not has_gpu else LARGE_MODELS
