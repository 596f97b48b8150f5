"""The command lines and environments of a job's processes."""

import sys
from collections.abc import Mapping, Sequence

from orch_core.agent.folder import JobFolder
from orch_core.agent.spawn import guardian
from orch_core.contracts.ids import WorkerId
from orch_core.contracts.job import JobFile, JobSpec

#: Scripts would believe a rank that they find in the environment, and it would be wrong.
FOREIGN_VARIABLES = (
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "ROLE_NAME", "WORLD_SIZE", "LOCAL_WORLD_SIZE"),
    *("GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE"),
    *("TORCHELASTIC_USE_AGENT_STORE", "ORCH_SUMMARY"),
)

#: Each step frees its gradients and activations. glibc returns pieces of more than 32 MB to the kernel at once, which
#: zeroes them again for the next step, 4 KiB at a time: most of a large model's step was spent on that. With these
#: settings workers keep the memory, in huge pages. It costs resident memory, a quarter more in
#: `benchmarks/allocator.py`, but no more than a step's peak. The last setting lets copies that are larger than a cache
#: bypass it: glibc does so too late where caches look larger than they are, as on virtual machines. The user's own
#: value wins.
LARGE_MODELS = (
    f"glibc.malloc.hugetlb=1:glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold={2**40}"
    f":glibc.cpu.x86_non_temporal_threshold={32 << 20}"
)
FORK_SERVER = WorkerId("nursery" + "." * 25)
COLD_START = "ORCH_COLD_START"  # if set, no worker is forked; for measuring, and for scripts that cannot be forked


def worker_program(spec: JobSpec) -> Sequence[str]:
    script = ["-m", spec.script] if spec.module else [_as_path(spec.script)]
    return [sys.executable, "-P", "-m", "orch_core.worker.main", *script, *spec.args]


def fork_server_program(spec: JobSpec, agent: int, control: int) -> Sequence[str]:
    """`control`: the number of a socket that it inherits."""
    executable, safe, _, _, *target = worker_program(spec)
    return [executable, safe, "-m", "orch_core.worker.fork_server_start", str(agent), str(control), *target]


def fork_server_environment(shared: Mapping[str, str], spec: JobSpec) -> dict[str, str]:
    """A worker's, with room for any worker's id."""
    return worker_environment(shared, spec, FORK_SERVER)


def _as_path(script: str) -> str:
    return f"./{script}" if script.startswith("-") else script


def environment(base: Mapping[str, str], job: JobFile, folder: JobFolder) -> dict[str, str]:
    """The environment of all processes of a job, made from the user's."""
    env = {k: v for k, v in base.items() if k not in FOREIGN_VARIABLES}
    env.update(
        ORCH_JOB=job.job,
        ORCH_HOME=str(folder.path.parent),
        ORCH_COORDINATORS=",".join(c.address for c in job.coordinators),
        PYTHONUNBUFFERED="1",
        PYTHONUTF8="1",
        PYTHONIOENCODING="utf-8:backslashreplace",
        GRPC_ENABLE_FORK_SUPPORT="0",  # see orch_core.network
    )
    env.pop(guardian.WORKER_MARKER, None)
    return env


def worker_environment(shared: Mapping[str, str], spec: JobSpec, worker: WorkerId) -> dict[str, str]:
    threads = str(spec.threads)
    return {
        "OMP_NUM_THREADS": threads,
        "MKL_NUM_THREADS": threads,
        "GLIBC_TUNABLES": LARGE_MODELS,
        "JE_ARROW_MALLOC_CONF": "background_thread:false",  # pyarrow's thread would keep workers from being forked
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # without it PyTorch refuses deterministic products on NVIDIA's GPUs
        **shared,
        guardian.WORKER_MARKER: worker,
        "PYTHONHASHSEED": str(spec.seed % 2**32),
    }
