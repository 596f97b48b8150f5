"""The command lines and environments of the processes, which are those of torchrun as far as possible."""

import sys
from collections.abc import Mapping
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_runtime.api.agent import COLD_START, WORKER_MARKER, World
from orch_runtime.api.host import module_folder, script_path
from orch_torchrun import preloading
from orch_torchrun.process.orders import VARIABLE, Order
from orch_torchrun.settings import settings_of
from orch_torchrun.state import Generation, Member

PYTHON = (sys.executable, "-P", "-u", "-m")
PROCESS = (*PYTHON, "orch_torchrun.process.main")
FORK_SERVER = (*PYTHON, "orch_torchrun.process.fork_server")


def shared(base: Mapping[str, str], spec: JobSpec) -> dict[str, str]:
    """Return the environment that all of a host's processes have in common, derived from the user's `base`."""
    settings = settings_of(spec)
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"} | ({"OMP_NUM_THREADS": "1"} if settings.processes > 1 else {})
    default_limit = spec.max_restarts if settings.asks_for_restarts else 0
    limit = default_limit if settings.restart_limit is None else settings.restart_limit
    return {
        **defaults,
        **base,
        **(spec.wrapper.environment if spec.wrapper else {}),
        "ROLE_NAME": settings.role,
        "TORCHELASTIC_MAX_RESTARTS": str(limit),
        "TORCHELASTIC_RUN_ID": settings.run_id,
        "TORCHELASTIC_SIGNALS_TO_HANDLE": settings.signals,
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }


def of_rank(
    common: Mapping[str, str], spec: JobSpec, generation: Generation, member: Member, local_rank: int
) -> dict[str, str]:
    """Return the environment of one rank, without its error file. Raises ConfigurationError."""
    store_host = generation.members[0].address
    world = World(generation.size, member.first_rank, member.processes, store_host, generation.store_port)
    variables = {**common, **world.variables(local_rank)}
    variables |= {
        "GROUP_RANK": str(generation.members.index(member)),
        "GROUP_WORLD_SIZE": str(len(generation.members)),
        "ROLE_RANK": variables["RANK"],
        "ROLE_WORLD_SIZE": variables["WORLD_SIZE"],
        "TORCHELASTIC_RESTART_COUNT": str(generation.number - 1),
    }
    if settings_of(spec).virtual_local_rank:
        variables |= {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": _device(common, local_rank)}
    return variables


def with_order(variables: Mapping[str, str], name: str, order: Order) -> dict[str, str]:
    """Return an environment that gives a process its instructions, and by which its descendants are found."""
    return {**variables, WORKER_MARKER: name, VARIABLE: codec.encode(order).decode()}


def label(spec: JobSpec) -> tuple[str, ...]:
    """Return the words that end a rank's command line, so that `ps` shows its script. Nothing parses them."""
    return spec.script, *spec.args


def arguments(spec: JobSpec, base: Mapping[str, str], local_rank: int) -> tuple[tuple[str, ...], bool]:
    """Return the `arguments` and `executes` of a `RankOrder`."""
    rest = [word.replace("${local_rank}", str(local_rank)) for word in spec.args]
    if settings_of(spec).no_python:
        return (spec.script, *rest), True
    if python := base.get("PYTHON_EXEC"):
        script = ("-m", spec.script) if spec.module else (script_path(spec.script),)
        return (python, "-u", *script, *rest), True
    return (*(["-m"] if spec.module else []), spec.script, *rest), False


def why_cold(spec: JobSpec, base: Mapping[str, str]) -> str:
    """Return the reason why the script must import torch itself, or "" if it can be forked with torch imported."""
    if COLD_START in base:
        return f"{COLD_START} is set"
    if settings_of(spec).no_python:
        return ""
    if not spec.module:
        path = Path(script_path(spec.script))
        return preloading.why_not(path, path.resolve().parent)
    folder = Path(module_folder())
    stem = folder.joinpath(*spec.script.split("."))
    return preloading.why_not(stem / "__main__.py" if stem.is_dir() else stem.with_suffix(".py"), folder)


def _device(base: Mapping[str, str], local_rank: int) -> str:
    if (visible := base.get("CUDA_VISIBLE_DEVICES")) is None:
        return str(local_rank)
    devices = visible.split(",")
    if local_rank >= len(devices):
        raise ConfigurationError(
            f"--virtual-local-rank needs a device for each process, but CUDA_VISIBLE_DEVICES is {visible!r}"
        )
    return devices[local_rank].strip()
