"""The calls with which `orch torchrun` of commit 59abd4f0 starts the agent of one of several hosts."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_runtime.agent.agent import Part
from orch_runtime.agent.folder import JobFolder
from orch_runtime.cluster.cluster_agent import Duties
from orch_runtime.cluster.join.joined_agent import JoinedAgent
from orch_runtime.frontend import agent_runner


class ClusterHost(NamedTuple):
    agent: str
    name: str
    ports: tuple[str, str] | None
    make_launcher: Callable[[], Launcher]


def make_part(*fields: Any, is_watched: bool = False) -> Part:
    return replace(Part(*fields), exports=False if is_watched else None)


def run_agent(
    folder: JobFolder,
    job: JobFile,
    summary: Path | None,
    part: Part,
    words: Sequence[str],
    *,
    cluster: ClusterHost,
    **options: Any,
) -> int:
    make_agent = partial(JoinedAgent, duties=Duties(cluster.ports, cluster.make_launcher), is_launched=False)
    return agent_runner.run_agent(folder, job, summary, words, part=part, make_agent=make_agent, **options)
