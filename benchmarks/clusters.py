"""Real clusters for the four backends of `orch run --on`, built in network namespaces by the plugins' test helpers.

Each also provides a way to start a program on two hosts without orch.
"""

import importlib.util
import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from orch_testing.netns import Hosts

sys.path += map(str, (Path(__file__).parents[1] / "plugins").glob("launch_*/tests"))

from cluster import Cluster
from control_plane import PROGRAMS, ControlPlane
from ray_cluster import RayCluster
from ssh_servers import SSHD, start_servers

AS_RAY_TASKS = """
import ray, subprocess, sys
ray.init(log_to_driver=False)
ray.get([ray.remote(num_cpus=2)(lambda argv: subprocess.call(argv)).remote(sys.argv[1:]) for _ in range(2)])
"""


@dataclass(frozen=True, slots=True)
class Engine:
    """The settings for using one launcher backend from the first host. Agents run on the other hosts."""

    options: Sequence[str]  # of `orch run`: one worker on each host
    environment: Mapping[str, str]
    alone: Callable[[Sequence[str]], str]  # a line for `sh` that starts this program on two hosts


@contextmanager
def ssh(hosts: Hosts, own: Path, work: Path) -> Iterator[Engine]:
    """Start SSH servers and yield the backend. `own` is a folder for its files, and `work` contains the script."""
    _, *others = hosts
    known = [f"{name}={value}" for name, value in start_servers(others, own).items()]
    options = ["--on", f"ssh:{','.join(host.address for host in others)}", *_on_options(known), "--per-host", "1"]
    login = ["ssh", "-n", *(f"-o{one}" for one in known)]

    def alone(argv: Sequence[str]) -> str:
        return "".join(f"{shlex.join([*login, host.address, shlex.join(argv)])} & " for host in others[:2]) + "wait"

    yield Engine(options, os.environ, alone)


@contextmanager
def slurm(hosts: Hosts, own: Path, work: Path) -> Iterator[Engine]:
    def alone(argv: Sequence[str]) -> str:
        return "; ".join([shlex.join(["sbatch", "--cpus-per-task=2", f"--wrap={shlex.join(argv)}"])] * 2)

    yield Engine(["--on", "slurm", *_on_options(["cpus-per-task=2"])], Cluster(hosts, own).environment, alone)


@contextmanager
def kubernetes(hosts: Hosts, own: Path, work: Path) -> Iterator[Engine]:
    def alone(argv: Sequence[str]) -> str:
        pod = {
            "containers": [{"name": "plain", "image": "here", "command": argv, "workingDir": str(work)}],
            "restartPolicy": "Never",
        }
        spec = {"parallelism": 2, "template": {"spec": pod}}
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"generateName": "plain-"}, "spec": spec}
        return f"echo {shlex.quote(json.dumps(job))} | kubectl create --filename=-"

    with ControlPlane(hosts, own) as plane:
        options = _on_options(["image=here", f"workdir={work}", "cpu=2"])
        yield Engine(["--on", "kubernetes", *options], plane.environment, alone)


@contextmanager
def ray(hosts: Hosts, own: Path, work: Path) -> Iterator[Engine]:
    def alone(argv: Sequence[str]) -> str:
        return shlex.join([sys.executable, "-c", AS_RAY_TASKS, *argv])

    yield Engine(["--on", "ray", *_on_options(["num_cpus=2"])], RayCluster(hosts, own).environment, alone)


ENGINES = {start.__name__: start for start in (ssh, slurm, kubernetes, ray)}


def is_installed(name: str) -> bool:
    if name == "ray":
        return importlib.util.find_spec("ray") is not None
    programs = {"ssh": [SSHD or "sshd"], "slurm": ["slurmctld", "munged"], "kubernetes": PROGRAMS}[name]
    return all(map(shutil.which, programs))


def _on_options(options: Sequence[str]) -> list[str]:
    return [word for option in options for word in ("--on-opt", option)]
