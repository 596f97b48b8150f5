"""The `--on-opt` options of the Ray launcher: which cluster to use, and what to reserve for each agent."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.options import Option, convert

OPTIONS: Sequence[Option] = (
    Option("address", str, "auto", "the cluster's head, HOST:PORT; default: RAY_ADDRESS, or the cluster of this host"),
    Option("num_cpus", float, 0.0, "processors for each agent; default: one per process of a worker"),
    Option("num_gpus", float, 0.0, "GPUs for each agent, with a worker's process on each"),
    Option("resources", str, "{}", "other resources for each agent, as for `ray start`: '{\"fast_disk\": 1}'"),
    Option("wait", bool, False, "wait for nodes that the cluster does not have yet, because it grows by itself"),
    Option("env", str, "", "variables to send to the agents: NAME,PATTERN*"),
)


@dataclass(frozen=True, slots=True)
class Request:
    """The parsed `--on-opt` options of the Ray launcher."""

    address: str
    num_cpus: float  # 0: one for each worker
    num_gpus: float
    resources: Mapping[str, float]
    waits: bool
    variables: str = ""  # names and patterns

    def reserved(self, processes: int) -> Mapping[str, float]:
        """Return the resources to reserve for an agent with this many worker processes, under Ray's resource names."""
        return {"CPU": self.num_cpus or processes, "GPU": self.num_gpus, **self.resources}


def read(given: Mapping[str, str]) -> Request:
    """Parse and validate the `--on-opt` options. Raises ConfigurationError."""
    values = convert("engine ray", OPTIONS, given)
    numbers = {name: cast("float", values[name]) for name in ("num_cpus", "num_gpus")}
    for name, number in numbers.items():
        if number < 0:
            raise ConfigurationError(f"--on-opt {name} must be at least 0, not {number:g}")
    if str(values["address"]).startswith("ray://"):
        raise ConfigurationError(
            "Ray Client (ray://) does not work with orch: type the command on a host of the cluster, and leave out "
            "--on-opt address"
        )
    resources = _resources(str(values["resources"]))
    return Request(
        str(values["address"]), **numbers, resources=resources, waits=bool(values["wait"]), variables=str(values["env"])
    )


def _resources(text: str) -> Mapping[str, float]:
    try:
        found = json.loads(text)
    except ValueError:
        found = None
    if not isinstance(found, dict) or not all(type(number) in (int, float) for number in found.values()):
        raise ConfigurationError(f"""--on-opt resources should look like '{{"NAME": 1}}', not {text!r}""")
    return found
