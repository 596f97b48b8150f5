"""A launcher plugin whose hosts vanish: each agent runs in a new folder, which is deleted as soon as it has exited."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_core.hookspecs import hookimpl

NAME = "scratch"


def install(folder: Path) -> str:
    """Describe this plugin as a distribution in `folder`, and return a PYTHONPATH with which orch finds it."""
    (info := folder / "scratch_launcher-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: scratch-launcher\nVersion: 1\n")
    (info / "entry_points.txt").write_text(f"[orch.launch]\n{NAME} = scratch_launcher\n")
    shutil.copy(__file__, folder)
    return os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))


class Scratch(Launcher):
    """A launcher whose agents have only a copy of the script, as in an image, and none of the AWS variables."""

    def __init__(self, root: str, options: Mapping[str, str], agent: AgentCommand) -> None:
        self._root, self._agent = Path(root), agent.with_variables(options.get("env", ""), os.environ)
        self._claims_to_last = "lasting" in options  # as hosts of ssh and Slurm do
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def room(self, workers: int) -> int:
        return 1

    def neighbour(self) -> str:
        return "127.0.0.1"

    def lasting_folders(self) -> Sequence[str] | None:
        return None if self._claims_to_last else ()

    def preview(self, count: int, workers: int) -> str:
        return ""

    def start(self, count: int, workers: int) -> None:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        variables |= {**self._agent.environment, "ORCH_TOKEN": self._agent.token_file.read_text().strip()}
        for name in [f"{NAME}-{secrets.token_hex(3)}" for _ in range(count)]:
            (folder := self._root / name).mkdir(parents=True)
            shutil.copy(Path(self._agent.directory, "train.py"), folder)
            with (self._agent.outputs / f"{name}.out").open("ab") as output:
                self._processes[name] = subprocess.Popen(
                    self._agent.argv(name, workers), cwd=folder, env=variables, stdout=output, stderr=output
                )

    def agents(self) -> Mapping[str, AgentState]:
        for name in filter(self.is_dead, self._processes):
            shutil.rmtree(self._root / name, ignore_errors=True)
        return {name: AgentState.RUNNING for name in self._processes if not self.is_dead(name)}

    def is_dead(self, name: str) -> bool:
        return name in self._processes and self._processes[name].poll() is not None

    def stop(self, name: str) -> None:
        self._processes[name].terminate()

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()
        self.agents()


@hookimpl
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Launcher:
    return Scratch(target, options, agent)
