"""The command lines and environments of a job's processes."""

import sys
from collections.abc import Mapping, Sequence

from orch_core.contracts.ids import WorkerId
from orch_core.contracts.job import JobFile, JobSpec
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.spawn import orphan_guardian
from orch_runtime.agent.spawn.malloc_tunables import malloc_tunables
from orch_runtime.local import known_secrets

#: Variables that children do not inherit. A script would trust a rank in its environment, and it would be wrong.
FOREIGN_VARIABLES = (
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "ROLE_NAME", "WORLD_SIZE", "LOCAL_WORLD_SIZE"),
    *("GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE"),
    *("TORCHELASTIC_USE_AGENT_STORE", "ORCH_SUMMARY"),
)

FORK_SERVER = WorkerId("nursery" + "." * 25)
COLD_START = "ORCH_COLD_START"  # if set, no worker is forked; for measuring, and for scripts that cannot be forked


def worker_program(spec: JobSpec) -> Sequence[str]:
    path = f"./{spec.script}" if spec.script.startswith("-") else spec.script
    script = ["-m", spec.script] if spec.module else [path]
    return [sys.executable, "-P", "-m", "orch_runtime.worker.main", *script, *spec.args]


def fork_server_program(spec: JobSpec, agent: int, control: int) -> Sequence[str]:
    """Return the command line of the fork server, the process that imports torch once and then forks workers.

    `agent` is the agent's PID. `control` is the file descriptor of the socket on which the server receives requests.
    """
    executable, safe, _, _, *target = worker_program(spec)
    return [executable, safe, "-m", "orch_runtime.worker.fork_server.start", str(agent), str(control), *target]


def fork_server_environment(shared: Mapping[str, str], spec: JobSpec) -> dict[str, str]:
    """Return the environment variables of the fork server, the process from which workers are forked.

    They are the same as a worker's, except that the worker ID is a placeholder. A forked worker overwrites the
    placeholder in place, so it is at least as long as any real ID.
    """
    return worker_environment(shared, spec, FORK_SERVER)


def environment(base: Mapping[str, str], job: JobFile, folder: JobFolder) -> dict[str, str]:
    """Return the environment that all processes of a job share, derived from the user's environment `base`."""
    env = {k: v for k, v in base.items() if k not in FOREIGN_VARIABLES}
    env.update(
        ORCH_JOB=job.job,
        ORCH_HOME=str(folder.path.parent),
        # `ClusterAgent` keeps this up to date if the coordinators move. Until then, workers find them in job.json.
        ORCH_COORDINATORS="" if job.spec.coordinators_move else ",".join(c.address for c in job.coordinators),
        PYTHONUNBUFFERED="1",
        PYTHONUTF8="1",
        PYTHONIOENCODING="utf-8:backslashreplace",
        GRPC_ENABLE_FORK_SUPPORT="0",  # see orch_core.network
    )
    if job.spec.secrets:
        env[known_secrets.DECLARED] = ",".join(job.spec.secrets)
    env.pop(orphan_guardian.WORKER_MARKER, None)
    return env


def worker_environment(shared: Mapping[str, str], spec: JobSpec, worker: WorkerId) -> dict[str, str]:
    threads = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), str(spec.threads))
    if spec.threads > 1:  # `--threads` overrides inherited values, but not those of `--env`
        shared = {**shared, **{name: spec.variables.get(name, count) for name, count in threads.items()}}
    return {
        **threads,
        "GLIBC_TUNABLES": malloc_tunables(spec.procs_per_worker),
        "JE_ARROW_MALLOC_CONF": "background_thread:false",  # pyarrow's thread would prevent forking workers
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # required for deterministic matrix products on NVIDIA GPUs
        **shared,
        **(spec.wrapper.environment if spec.wrapper else {}),
        orphan_guardian.WORKER_MARKER: worker,
        "PYTHONHASHSEED": str(spec.seed % 2**32),
    }
