"""Saves of jobs on several hosts, which are network namespaces, under notices, kills, pauses and time limits."""

import contextlib
import os
import random
import shutil
import signal
import tempfile
from pathlib import Path

import psutil
import pytest

from cluster import Cluster
from orch_testing.netns import Hosts, why_not
from saved_jobs import AUTOSAVE, LOOP, ON_REQUEST, TRAINER, SavedJob, result_in, steps_in, undisturbed, variables_for
from torchrun_jobs import IN_NAMESPACES, PATIENCE_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.timeout(2 * PATIENCE_S),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]
SCRIPT = TRAINER, "fsdp", "dropout", "anchor", "long"
SEEDS = int(os.environ.get("AUTOSAVE_SEEDS", "1"))


@pytest.fixture(scope="module")
def wanted(tmp_path_factory):
    return undisturbed(tmp_path_factory.mktemp("plain"), *SCRIPT)


class Site:
    """A job on two of three hosts. Each fault begins and ends while the script waits after a step."""

    def __init__(self, hosts, folder, stack, seed):
        self.random, self.folder, self.hosts = random.Random(seed), folder, {one.address: one for one in hosts}
        environment = os.environ | variables_for(TRAINER) | IN_NAMESPACES
        self.jobs = {one.address: stack.enter_context(SavedJob(one, folder, environment)) for one in hosts}
        self.job = self.jobs[hosts["a"].address]
        flags = "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint={hosts['a'].address}"
        self.job.allow(0)
        for job in self.jobs.values():
            job.begin(*flags, "--rdzv-conf=keep_alive_interval=1", *AUTOSAVE, *SCRIPT)

    def advance(self):
        self.job.run_to(max(steps_in(self.folder), default=0) + self.random.randint(1, 3))

    def rank(self, rank):
        """Return the address and the pid of a rank, once the job can lose any host."""
        step = steps_in(self.folder)[-1]
        status = self.job.wait_for(lambda now: now["survives"] == 1 and now["step"] == step and not now["stale"])
        return status["view"]["members"][rank]["address"].rpartition(":")[0], status["workers"][rank]["pid"]

    def save(self):
        before = {*self.folder.glob("saves/*/orch-record.json")}
        self.job.orch("checkpoint", "now")
        self.job.step_until(lambda: {*self.folder.glob("saves/*/orch-record.json")} - before)

    def spring(self, trap):
        (self.folder / "trap").write_text(trap)
        self.job.orch("checkpoint", "now")
        self.job.step_until(lambda: not (self.folder / "trap").exists())

    def kill_during_save(self):
        self.rank(0)
        self.spring(self.random.choice([f"SIGKILL 0 {self.random.randint(1, 12)} /", "SIGKILL 1 1 /"]))

    def pause_during_save(self):
        address, pid = self.rank(0)
        self.spring(f"SIGSTOP 0 {self.random.choice(['1 orch-record', '2 orch-record', '1 /', '5 /'])}")
        self.job = self.jobs[min(self.jobs.keys() - {address})]
        self.job.until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
        send(paused := self.hosts[address].pids(), signal.SIGSTOP)
        self.advance()
        send([pid], signal.SIGCONT)  # before its agent, which would kill it
        self.job.until(lambda: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
        send(paused, signal.SIGCONT)

    def give_notice(self):
        address, pid = self.rank(self.random.randrange(2))
        leaving, before = self.jobs.pop(address), steps_in(self.folder)
        self.job = self.jobs[min(self.jobs)]
        send([leaving.pid, *[pid] * self.random.randrange(2)], signal.SIGTERM)
        self.job.step_until(lambda: not psutil.pid_exists(pid))
        self.job.allow(99)
        assert [job.end() for job in self.jobs.values()] == [0, 0], self.job.output()
        assert steps_in(self.folder) == [*before, *range(before[-1] + 1, 61)]
        leaving.end()


def send(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_kills_and_pauses_during_saves_and_a_notice_leave_the_undisturbed_weights(tmp_path, wanted, seed):
    with Hosts("abc") as hosts, contextlib.ExitStack() as stack:
        site = Site(hosts, tmp_path, stack, seed)
        faults = [site.save, site.kill_during_save, site.pause_during_save]
        for act in (*site.random.sample(faults, 3), site.give_notice):
            site.advance()
            act()
        assert "WARNING" not in site.job.output()
    assert result_in(tmp_path) == wanted


@pytest.mark.thorough
@pytest.mark.skipif(not all(map(shutil.which, ("slurmctld", "munged"))), reason="Slurm is not installed")
def test_slurms_time_limit_repeats_no_step(tmp_path):
    (tmp_path / "slowly").touch()
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts("abc") as hosts:
        environment = {**Cluster(hosts, Path(folder)).environment, "GLOO_SOCKET_IFNAME": "eth0"}
        with SavedJob(hosts["a"], tmp_path, environment) as job:
            job.begin("--on=slurm", "--on-opt=time=3", "--nnodes=2", ON_REQUEST[0], LOOP, "600")
            while not (tmp_path / "own").exists():
                job.run_to(len(steps_in(tmp_path)) + 1)
            (tmp_path / "slowly").unlink()
            job.allow(999)
            assert job.end() == 0, job.output()
            assert "is leaving" in job.output()
    assert steps_in(tmp_path) == [*range(1, 601)]
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", LOOP, "600")
