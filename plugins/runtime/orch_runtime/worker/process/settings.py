"""A worker's settings, read once from environment variables and from the file that describes the job.

A script that is started without `orch run` gets the settings of a job with one worker.
"""

import os
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from orch_core.contracts import codec, device_messages, rollback
from orch_core.contracts.cursor import parse_reshardings
from orch_core.contracts.device_messages import HostDevices
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.guard import DEFAULT_GUARD, parse_steps
from orch_core.contracts.ids import JobName, SlotId, WorkerId, is_server, process_name, slot_and_incarnation, worker_id
from orch_core.contracts.job import NEWEST, JobFile, JobSpec, read_interval
from orch_core.plugins import checkpoint_location
from orch_runtime.curves import file_format, shared_buffer
from orch_runtime.local import exit_report, local_ranks
from orch_runtime.mode_traits import traits_of
from orch_runtime.rpc import submit_host_store

SOLO_NAME = JobName("solo")
SOLO_WORKER = worker_id(SlotId("w0"), 1)
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    spec: JobSpec
    worker: WorkerId = SOLO_WORKER
    folder: Path | None = None  # the job folder; None under plain Python
    coordinators: tuple[str, ...] = ()  # host:port
    whereabouts: str = ""  # see `JobFile`
    token: str = ""
    host: str = LOOPBACK  # the address at which other workers reach this one
    tls_token: str = ""  # the token if connections to other hosts are encrypted, else empty
    slot: int = 0  # the local index of this process on its host, which selects its device
    summary: Path | None = None  # where to write the summary under plain Python
    started_at: float = field(default_factory=time.time)
    exit_report: str = ""  # the path of the file for a last report to the agent
    devices: HostDevices = field(default_factory=HostDevices)
    local_rank: int = 0  # among the processes of this worker
    local_address: str = ""  # the rendezvous address of those processes
    curves: str = ""  # the address of the buffer through which the agent receives logged values
    local_exits: str = ""  # the path of the file in which the agent names a local rank that has exited with code 0
    generation: int = 0  # see `WorkerStatus`
    results: str = ""  # the address at which the submitting host serves checkpoints
    records_traffic: bool = False  # whether the training curves include network traffic

    @property
    def alone(self) -> bool:
        return self.folder is None

    @property
    def process(self) -> str:
        """This process's name, made from its worker id and local rank. It is used in the names of the job's files."""
        return process_name(self.worker, self.local_rank)

    @property
    def insecure(self) -> bool:
        """Whether the user has accepted unencrypted connections between hosts."""
        return bool(self.token) and not self.tls_token

    @property
    def on_one_host(self) -> bool:
        """Whether the whole job runs on this host. Otherwise each agent has its own job folder."""
        return self.folder is None or self.folder.name == self.spec.name

    @property
    def place(self) -> int:
        """The worker's rank, which is the number of its slot: for example, 1 for `w1`.

        Rank 0 is the main worker. For a parameter server, the job's initial number of workers is added.
        """
        slot = slot_and_incarnation(self.worker)[0]
        return int(slot[1:]) + self.spec.workers * is_server(slot)


def read_settings(environment: Mapping[str, str] = os.environ) -> WorkerSettings:
    """Read this process's settings from the environment and the job file. Raises ConfigurationError."""
    if "ORCH_WORKER" not in environment:
        return _alone(environment)
    try:
        worker = WorkerId(environment["ORCH_WORKER"])
        slot_and_incarnation(worker)
        folder = Path(environment["ORCH_JOB_FOLDER"])
        job = codec.decode(JobFile, (folder / "job.json").read_bytes())
        devices = codec.decode(HostDevices, environment.get(device_messages.VARIABLE, "{}"))
    except (KeyError, ValueError, OSError, MalformedMessage) as error:
        raise ConfigurationError(
            f"ORCH_WORKER is set, but this worker cannot find its job ({error}): workers are started by `orch run`; "
            f"for plain Python unset ORCH_WORKER"
        ) from error
    if not traits_of(job.spec.mode).uses_protocol:  # every process would train alone
        raise ConfigurationError(
            f"orch.init() does not work under orch {job.spec.mode}: start this script with orch run"
        )
    given = [address for address in environment.get("ORCH_COORDINATORS", "").split(",") if address]
    return WorkerSettings(
        spec=job.spec,
        worker=worker,
        folder=folder,
        coordinators=tuple(given or [coordinator.address for coordinator in job.coordinators]),
        whereabouts=job.whereabouts,
        token=job.token,
        host=environment.get("ORCH_WORKER_HOST", LOOPBACK),
        tls_token=job.tls_token,
        slot=_integer(environment, "ORCH_SLOT", 0),
        generation=_integer(environment, rollback.VARIABLE, 0),
        started_at=job.started_at,
        exit_report=environment.get(exit_report.VARIABLE, ""),
        devices=devices,
        local_rank=_integer(environment, local_ranks.RANK_VARIABLE, 0),
        local_address=environment.get(local_ranks.ADDRESS_VARIABLE, ""),
        local_exits=environment.get(local_ranks.EXITS_VARIABLE, ""),
        curves=environment.get(shared_buffer.VARIABLE, ""),
        results=environment.get(submit_host_store.VARIABLE, ""),
        records_traffic=environment.get(file_format.TRAFFIC_VARIABLE, "") not in ("", "0"),
    )


def _alone(environment: Mapping[str, str]) -> WorkerSettings:
    summary = environment.get("ORCH_SUMMARY")
    reshardings = _parsed(environment, "ORCH_SHARDS", parse_reshardings, "1", advice="; give a number of shards")
    location = environment.get("ORCH_CHECKPOINT", "")
    resumes = [name for name in ("ORCH_RESUME", "ORCH_AUTO_RESUME") if environment.get(name, "") not in ("", "0")]
    if resumes and not location:
        raise ConfigurationError(f"{resumes[0]} is set: set ORCH_CHECKPOINT, too, to where the checkpoints are")
    if len(resumes) > 1:
        raise ConfigurationError(f"{' and '.join(resumes)} exclude each other: unset one of them")
    steps, seconds = _parsed(environment, "ORCH_CHECKPOINT_EVERY", read_interval, "60s")
    if (threads := _integer(environment, "ORCH_THREADS", 1)) < 1:
        raise ConfigurationError(f"ORCH_THREADS is {threads}: give 1 or more")
    spec = JobSpec(
        name=SOLO_NAME,
        seed=_integer(environment, "ORCH_SEED", 0),
        shards=reshardings[0][1],
        cuts=reshardings[1:],
        threads=threads,
        checkpoint=checkpoint_location(location) if location else "",
        checkpoint_every_steps=steps,
        checkpoint_every_s=seconds,
        resume=(NEWEST,) if resumes else (),
        auto_resume="ORCH_AUTO_RESUME" in resumes,
        diagnostics=environment.get("ORCH_NO_DIAGNOSTICS", "") in ("", "0"),
        script=sys.argv[0],
        args=tuple(sys.argv[1:]),
    )
    spec = _with_guard(spec, environment)
    return WorkerSettings(spec=spec, summary=Path(summary) if summary else None)


def _with_guard(spec: JobSpec, environment: Mapping[str, str]) -> JobSpec:
    """Return a copy of the job settings `spec` with the environment's options for detecting and skipping bad steps.

    The options come from the variables ORCH_GUARD, ORCH_GUARD_OPT and ORCH_SKIP_STEPS.
    """
    guard = environment.get("ORCH_GUARD") or DEFAULT_GUARD
    steps = environment.get("ORCH_SKIP_STEPS", "")
    pairs = [word.partition("=") for word in environment.get("ORCH_GUARD_OPT", "").split()]
    if not all(name and equals for name, equals, _ in pairs):
        raise ConfigurationError(f"ORCH_GUARD_OPT is {environment['ORCH_GUARD_OPT']!r}: give NAME=VALUE NAME=VALUE ...")
    if guard == "off" and pairs:
        raise ConfigurationError("ORCH_GUARD_OPT has no effect with ORCH_GUARD=off: unset one of them")
    _parsed(environment, "ORCH_SKIP_STEPS", parse_steps)
    options = {name: value for name, _, value in pairs}
    return replace(spec, guard="" if guard == "off" else guard, guard_options=options, skip_steps=steps)


def _parsed[T](
    environment: Mapping[str, str], name: str, parse: Callable[[str], T], default: str = "", *, advice: str = ""
) -> T:
    """Parse the variable `name`, or `default` if it is unset or empty. Raises ConfigurationError."""
    text = environment.get(name) or default
    try:
        return parse(text)
    except ValueError as error:
        raise ConfigurationError(f"{name} is {text!r}: {error}{advice}") from error


def _integer(environment: Mapping[str, str], name: str, default: int) -> int:
    text = environment.get(name, "")
    try:
        return int(text) if text else default
    except ValueError as error:
        raise ConfigurationError(f"{name} is {text!r}: it should be an integer") from error
