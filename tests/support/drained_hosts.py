"""A randomized check that repeatedly draining all hosts of a job does not change the training's result.

::

    def test_drained_hosts(tmp_path):
        survive_drained_hosts(tmp_path, SCRIPT, seed=1, rounds=5)

The script must meet the requirements of :mod:`tests.support.polite_ends`.
"""

import json
import shutil
import signal
from collections.abc import Mapping
from pathlib import Path

from orch_testing.live import Ended
from tests.support.polite_ends import CHECKPOINTS, ENDLESS, INTERRUPTED, WORKERS, Training
from tests.support.several_hosts import JOB, SeveralHosts

LOOPBACK = "127.0.0.1"


def survive_drained_hosts(folder: Path, script: Path, *, seed: int, rounds: int) -> None:
    """Send SIGTERM to all agents, and sometimes the coordinators, in each round, then check the resumed result."""
    with Training(folder, script, seed) as training, SeveralHosts(folder, script) as hosts:
        site = Site(training, hosts)
        for _ in range(rounds):
            site.run_until_drained()
        training.check_end(site.finish())


class Site:
    """Worker hosts and separate coordinator hosts, each with its own disk.

    Every worker host always gets a worker, because no other host can read its checkpoints.
    """

    def __init__(self, training: Training, hosts: SeveralHosts) -> None:
        rng = training.rng
        self._training, self._hosts = training, hosts
        self._names = rng.choice((("a",), ("a", "b")))
        self._replicas = [f"c{i}" for i in range(rng.choice((1, 1, 3)))]
        self._ports = hosts.reserve_ports(2 * len(self._replicas), LOOPBACK)
        self._workers = 0  # of the job
        self._join: list[str] = []  # the options with which agents join; none while no coordinator runs
        self._starts = 0

    def run_until_drained(self) -> None:
        training, hosts = self._training, self._hosts
        moment = training.begin()
        agents = self._start({**ENDLESS, **moment.environment})
        moment.wait(hosts.until, hosts.workers)
        training.disturb(hosts.until, hosts.workers)
        drained = [*agents]
        if training.rng.random() < 0.5:
            drained += self._replicas
            self._join = []
        training.rng.shuffle(drained)
        training.note(f"SIGTERM to {' '.join(drained)}")
        for name in drained:
            hosts.running[name].send_signal(signal.SIGTERM)
        moment.go_on()
        codes = {name: hosts.end(name) for name in drained}
        output = "\n".join(hosts.outputs())
        assert {codes[name] for name in agents} == {INTERRUPTED}, output
        assert not hosts.workers()
        training.check([hosts.folder / name / JOB / "checkpoints" for name in self._names], output)

    def finish(self) -> Ended:
        self._training.begin_last()
        agents = self._start({})
        codes = [self._hosts.end(name) for name in agents]
        output = "\n".join(self._hosts.output(name) for name in agents)
        summary = json.loads((self._hosts.folder / f"{agents[0]}.json").read_text())
        return Ended(max(codes), output, summary, 0.0, ())

    def _start(self, env: Mapping[str, str]) -> list[str]:
        """Start the agents, and the coordinators if they are not running, and return the agents' names."""
        training, hosts = self._training, self._hosts
        if not self._join:
            self._start_coordinators()
        self._starts += 1
        agents = {f"{host}{self._starts}": host for host in self._names}
        left = self._workers
        for name, host in agents.items():
            count = left if host == self._names[-1] else training.rng.randint(1, left - 1)
            left -= count
            options = ["--name", host, "--workers", str(count), "--summary", f"{name}.json"]
            hosts.start(name, "agent", *self._join, *options, home=host, env={**training.environment, **env})
            training.note(f"{count} on {host}")
        return [*agents]

    def _start_coordinators(self) -> None:
        """Start the coordinators with their existing logs, or on empty disks and possibly with a new worker count."""
        training, hosts, rng = self._training, self._hosts, self._training.rng
        options = ["--shards", str(training.shards), "--checkpoint-every", rng.choice(CHECKPOINTS)]
        if not self._workers or rng.random() < 0.5:
            for name in self._replicas:
                shutil.rmtree(hosts.folder / name, ignore_errors=True)
            self._workers = rng.choice(WORKERS[len(self._names) - 1 :])
            options += ["--resume"] if training.reached else []
            training.note("new disks for the coordinators")
        training.note(f"{self._workers} workers", f"{len(self._replicas)} coordinators")
        options += ["--workers", str(self._workers)]
        self._join = hosts.start_coordinators(LOOPBACK, len(self._replicas), *options, ports=self._ports)
