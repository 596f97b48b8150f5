"""The GPUs and other generic resources (GRES) that a running Slurm job has on each of its nodes.

A step that names no such resources inherits the job's request unchanged. For a step with one task on one node,
`--gpus=8` may then be more than the node has, and `--gpus-per-task=1` is a single GPU. So each step asks for what Slurm
has really allocated on its node, which does not depend on the form of the request.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from orch_core.filesystem import write_atomically
from orch_launch_slurm.commands import Commands
from orch_launch_slurm.options import gpus_in

NODES = re.compile(r"^\s+Nodes=(\S+) CPU_IDs=.* GRES=(\S*)", re.MULTILINE)
TYPED = re.compile(r"\bgpu:([^:,(]+:[1-9]\d*)\(")
REQUESTS = ("TresPerJob", "TresPerNode", "TresPerTask")
PARTS_OF_GPUS = ("mps", "shard")  # Slurm refuses these resources together with whole GPUs


@dataclass(frozen=True, slots=True)
class NodeResources:
    """The generic resources on the nodes of a running Slurm job."""

    gpus: Mapping[str, int]  # by node
    typed_gpus: Mapping[str, str]  # by node, such as `a100:2,t4:1`, if the job has asked for several types
    others: Sequence[str]  # the rest of the job's `--gres`, which a step that names GPUs does not inherit

    @classmethod
    def query(cls, commands: Commands, job_id: str) -> NodeResources:
        """Ask Slurm for the resources of a job. Raises OrchError."""
        printed = commands.run("scontrol", "--details", "show", "job", job_id)
        records = re.split(r"^JobId=", printed, flags=re.MULTILINE)  # one task's number also names its whole array
        record = next((record for record in records if record.startswith(f"{job_id} ")), "")
        by_node = {node: gres for nodes, gres in NODES.findall(record) for node in commands.hostnames(nodes)}
        gpus = {node: _count(gres) for node, gres in by_node.items()}
        if gpus and not any(gpus.values()):  # after the loss of a node, Slurm may report only the total
            gpus = dict.fromkeys(gpus, _count(_field(record, "JOB_GRES")) // len(gpus))
        requested = re.sub(r"\bgres[:/]", "", _field(record, "TresPerNode")).replace("=", ":").split(",")
        others = [entry for entry in requested if entry.partition(":")[0] not in ("", "gpu")]
        has_several_types = any(_field(record, name).count("gpu:") > 1 for name in REQUESTS)
        typed_gpus = {node: ",".join(TYPED.findall(gres)) for node, gres in by_node.items() if has_several_types}
        return cls(gpus, typed_gpus, others)

    @classmethod
    def load(cls, file: Path) -> NodeResources:
        return cls(**json.loads(file.read_bytes()))

    def save(self, file: Path) -> None:
        write_atomically(file, json.dumps(asdict(self)).encode(), mode=0o600)

    def srun_options(self, node: str) -> Sequence[str]:
        """Return the options that give a step all of the job's GPUs on `node`.

        Only `--gpus` fits all jobs: Slurm refuses `--gres=gpu:N` on the larger of two unequal nodes. It also refuses a
        type that the job has not named, and compares a count without a type with the job's first type alone.
        """
        uses_parts = any(entry.partition(":")[0] in PARTS_OF_GPUS for entry in self.others)
        if uses_parts or not self.gpus.get(node):
            return ()
        gpus = self.typed_gpus.get(node) or self.gpus[node]
        return [f"--gpus={gpus}", *([f"--gres={','.join(self.others)}"] if self.others else [])]


def sharing_warning(where: str, processes: int, gpus: int) -> str:
    """Return the warning that the nodes named in `where` have fewer GPUs than training processes."""
    return (
        f"workers may share GPUs on {where}, with up to {processes} processes for {gpus} GPU{'s' * (gpus != 1)}: ask "
        "Slurm for more GPUs on each node, or start fewer workers"
    )


def _field(record: str, name: str) -> str:
    found = re.search(rf"^\s+{name}=(\S*)", record, re.MULTILINE)
    return found[1] if found else ""


def _count(gres: str) -> int:
    """Return the number of GPUs in a text such as `gpu:a100:2(IDX:0,3)` or `gpu(CNT:2)`."""
    return gpus_in(re.sub(r"\(CNT:(\d+)\)", r":\1", gres))
