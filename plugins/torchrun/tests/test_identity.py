"""Tests that a command looks only for the job that it was started for, and that it finds its endpoint."""

import asyncio
import contextlib
import socket
import sys
from dataclasses import replace

import pytest

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Replica
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import ClusterSpec, CoordinatorAddress, JobFile, JobSpec, JobStatus
from orch_runtime.agent import saved_states
from orch_runtime.cluster.join import endpoint_claim, peer_host
from orch_runtime.cluster.join.job_identity import JobIdentity, Traces
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state
from orch_torchrun.cli import rendezvous
from orch_torchrun.settings import MODE, Settings

ENDPOINT, MOVED, TYPED = "127.0.0.1:29500", "127.0.0.9:7", ("torchrun", "--rdzv-id", "101", "train.py")
SPEC = JobSpec("101", script="train.py", args=("--lr", "0.1"), mode=MODE, mode_settings=Settings().encode())


def leave_folder(home, host="elsewhere", *, typed=TYPED, status=None, **identity):
    """Write the folder of a host of the job 101, whose coordinator has moved."""
    path, spec = home / f"101@{host}", replace(SPEC, cluster=ClusterSpec("", coordinators=3, **identity))
    path.mkdir()
    job = JobFile("101", 1, (CoordinatorAddress("c1", MOVED),), "token", spec, 5.0, again=typed)
    (path / "job.json").write_bytes(codec.encode(job))
    if status is not None:
        replicas = (Replica("c1", "b-1", "b", MOVED, MOVED),)
        saved_states.save(path, replace(initial_cluster_state(spec, 5.0), status=status, coordinators=replicas))


@pytest.mark.parametrize(
    ("endpoint", "theirs", "ours", "is_followed"),
    [
        (ENDPOINT, "", "", True),
        ("localhost:29500", "", "", True),
        ("127.0.0.2:29500", "", "", False),
        ("127.0.0.1:29501", "", "", False),
        (ENDPOINT, "SLURM_JOB_ID=7", "7", True),
        (ENDPOINT, "SLURM_JOB_ID=7", "8", False),
        (ENDPOINT, "SLURM_JOB_ID=7", "", True),
    ],
)
def test_a_folder_leads_to_a_job_only_with_the_same_endpoint_and_scheduler_job(
    tmp_path, endpoint, theirs, ours, is_followed
):
    leave_folder(tmp_path, endpoint=endpoint, scheduler_job=theirs)
    traces = JobIdentity.of(ENDPOINT, {"SLURM_JOB_ID": ours}).traces(tmp_path, "101", TYPED)
    assert traces.coordinators == ({(MOVED,)} if is_followed else set())


@pytest.mark.parametrize(
    ("host", "typed", "is_followed"),
    [(socket.gethostname(), TYPED, True), (socket.gethostname(), (*TYPED, "x"), False), ("elsewhere", TYPED, False)],
    ids=["the same command", "another command", "another host"],
)
def test_a_folder_of_an_earlier_release_leads_only_the_same_command_back_to_its_job(tmp_path, host, typed, is_followed):
    leave_folder(tmp_path, host, typed=typed)
    assert bool(JobIdentity(ENDPOINT).traces(tmp_path, "101", TYPED).coordinators) == is_followed


@pytest.mark.parametrize(("endpoint", "ended"), [(ENDPOINT, 5.0), ("", 5.0), ("127.0.0.2:29500", 0.0)])
def test_a_command_follows_only_the_end_of_a_job_at_its_own_endpoint(tmp_path, endpoint, ended):
    leave_folder(tmp_path, endpoint=endpoint, status=JobStatus.FINISHED)
    assert JobIdentity(ENDPOINT).traces(tmp_path, "101", TYPED) == Traces(ended=ended)


def meet(monkeypatch, is_first, answers, traces=Traces(), patience_s=60.0, endpoint=ENDPOINT):  # noqa: B008
    """Return whether a command claims the endpoint, and the job that it finds. `answers` has the jobs by address."""

    @contextlib.asynccontextmanager
    async def stream(addresses, *_):
        yield addresses

    async def states(addresses):
        for address in {*addresses} & answers.keys():
            yield initial_cluster_state(replace(SPEC, cluster=answers[address]), 5.0)

    monkeypatch.setattr(peer_host, "LeaderStream", stream)
    monkeypatch.setattr(peer_host, "cluster_states", states)
    monkeypatch.setattr(peer_host, "check_tls_mode", lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(peer_host, "LOOK_S", 0.01)
    with contextlib.ExitStack() as stack:
        host = peer_host.PeerHost(SPEC, 1, endpoint, is_first, "token", insecure=False)
        claim, found = asyncio.run(host._meet(traces, patience_s, stack))
    return claim is not None, found and found.job.cluster


def test_another_job_that_has_got_the_address_of_a_former_coordinator_is_not_joined(monkeypatch):
    answers, traces = {MOVED: ClusterSpec("", endpoint="127.0.0.2:29500")}, Traces(frozenset({(MOVED,)}))
    with pytest.raises(ConfigurationError, match="no job was found"):
        meet(monkeypatch, False, answers, traces, patience_s=0.1)
    answers[MOVED] = ClusterSpec("", endpoint=ENDPOINT)
    assert meet(monkeypatch, False, answers, traces) == (False, answers[MOVED])


def test_the_job_at_the_endpoint_is_joined_under_any_name_but_not_from_another_scheduler_job(monkeypatch):
    job = ClusterSpec("", endpoint="127.0.0.2:80", scheduler_job="SLURM_JOB_ID=7")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert meet(monkeypatch, False, {ENDPOINT: job}) == (False, job)
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    with pytest.raises(
        ConfigurationError, match=r"with SLURM_JOB_ID=7, and this command with SLURM_JOB_ID=8.*own port"
    ):
        meet(monkeypatch, False, {ENDPOINT: job})


@pytest.mark.parametrize(("started_at", "is_taken_over"), [(5.0, True), (9.0, False)], ids=["same run", "next run"])
def test_a_host_takes_over_its_old_folder_only_for_the_run_that_has_left_it(
    monkeypatch, tmp_path, started_at, is_taken_over
):
    leave_folder(tmp_path, socket.gethostname(), endpoint=ENDPOINT, status=JobStatus.RUNNING)
    status = {"job": "101", "status": "running", "finished": None, "failure": None, "started_at": started_at}
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    monkeypatch.setattr(peer_host.client, "inspect", lambda *_: status)
    monkeypatch.setattr(peer_host.EarlierAgent, "take_ports", lambda *_, **__: (MOVED, MOVED))
    with contextlib.ExitStack() as stack:
        resumed = peer_host.PeerHost(SPEC, 1, ENDPOINT, None, "token", insecure=False)._resume(stack)
    assert (resumed is not None) == is_taken_over


@pytest.mark.parametrize(
    ("status", "silences", "patience_s", "dials", "warns"),
    [
        (JobStatus.RUNNING, 0, 600, 1, False),
        (JobStatus.RUNNING, 3, 600, 4, False),
        (JobStatus.RUNNING, 3, 0, 1, True),
        (JobStatus.FINISHED, 3, 600, 0, False),
    ],
)
def test_the_first_host_waits_for_the_silent_hosts_of_its_unfinished_job(
    monkeypatch, tmp_path, capsys, status, silences, patience_s, dials, warns
):
    name, dialled = socket.gethostname(), []

    async def dial(address, _):
        dialled.append(address)
        raise TimeoutError if len(dialled) <= silences else ConnectionRefusedError

    leave_folder(tmp_path, name, endpoint=ENDPOINT, status=status, folder=str(tmp_path / f"101@{name}"))
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    monkeypatch.setattr(peer_host.resume_command, "as_typed", lambda: TYPED)
    monkeypatch.setattr(peer_host, "use_one_arena", lambda: None)
    monkeypatch.setattr(peer_host.links, "dial", dial)
    monkeypatch.setattr(peer_host, "LOOK_S", 0.0)
    monkeypatch.setattr(peer_host.PeerHost, "_resume", lambda *_: sys.exit("looks for the job"))
    with pytest.raises(SystemExit, match="looks for the job"):
        peer_host.PeerHost(SPEC, 1, ENDPOINT, None, "token", insecure=False).run(None, patience_s, print)
    assert dialled == [MOVED] * dials
    assert ("WARNING" in capsys.readouterr().err) == warns


@pytest.fixture
def free_endpoint():
    with socket.create_server(("127.0.0.1", 0)) as held:
        yield f"127.0.0.1:{held.getsockname()[1]}"


@pytest.mark.parametrize("is_first", [True, None])
def test_the_first_host_waits_for_its_name(monkeypatch, free_endpoint, is_first):
    answers = iter([False, False, True])
    monkeypatch.setattr(endpoint_claim, "is_known", lambda _: next(answers))
    assert meet(monkeypatch, is_first, {}, endpoint=free_endpoint) == (True, None)
    monkeypatch.setattr(endpoint_claim, "is_known", lambda _: False)
    with pytest.raises(ConfigurationError, match="still not known"):
        meet(monkeypatch, is_first, {}, patience_s=0.05, endpoint=free_endpoint)


def test_a_host_rejoins_although_the_endpoints_name_has_gone_with_its_host(monkeypatch):
    monkeypatch.setattr(endpoint_claim, "is_known", lambda _: False)
    job = ClusterSpec("", endpoint=ENDPOINT)
    assert meet(monkeypatch, None, {MOVED: job}, Traces(frozenset({(MOVED,)}))) == (False, job)


def test_a_second_command_cannot_be_the_first_host_too(free_endpoint):
    with endpoint_claim.claim(free_endpoint, must=True).lock:
        assert endpoint_claim.claim(free_endpoint, must=False) is None
        with pytest.raises(ConfigurationError, match="its own --node-rank"):
            endpoint_claim.claim(free_endpoint, must=True)


@pytest.mark.parametrize(
    ("change", "line"),
    [({}, None), ({"script": "b/train.py"}, "b/train.py --lr 0.1"), ({"args": ("a b",)}, "train.py 'a b'")],
)
def test_another_script_or_other_arguments_give_a_warning(capsys, change, line):
    rendezvous._check_fit(SPEC, replace(SPEC, **change))
    warning = (
        f"orch: WARNING: this host runs `{line}`, but the job was started with `train.py --lr 0.1`" if line else ""
    )
    assert capsys.readouterr().err.partition(". They")[0] == warning
