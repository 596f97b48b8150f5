"""Tests of what clusters do to a job: other jobs, late names, paused agents, bad hosts and failed Slurm nodes."""

import contextlib
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest

from cluster import Cluster
from orch_testing.netns import Hosts, why_not
from torchrun_jobs import DDP, IN_NAMESPACES, PATIENCE_S, Command, lose, unkillable

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.thorough,
    pytest.mark.timeout(2 * PATIENCE_S),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]
MANUAL = Path(__file__).parents[3] / "docs/reference/torchrun.md"
FORWARDER = """
import socket, sys, threading

def copy(source, sink):
    try:
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        pass

listener = socket.create_server((sys.argv[1], 29500))
while True:
    client = listener.accept()[0]
    try:
        server = socket.create_connection((sys.argv[2], 29500))
    except OSError:
        client.close()
        continue
    for ends in ((client, server), (server, client)):
        threading.Thread(target=copy, args=ends).start()
"""


class Machine:
    """A host with its own name, the cluster's /etc/hosts, and optionally a small local disk."""

    def __init__(self, host, names, disk=None):
        self.name, self.address, self._host = host.name, host.address, host
        self._setup = f"hostname {host.name} && mount --bind {names} /etc/hosts"
        self._setup += f" && mount -t tmpfs -o size=64m none {disk}" if disk else ""

    def popen(self, words, **options):
        return self._host.popen(
            ["unshare", "--uts", "--mount", "sh", "-c", f'{self._setup} && exec "$@"', "-", *words], **options
        )


class Site:
    """Hosts that share a folder."""

    def __init__(self, hosts, folder, stack):
        self.hosts, self.folder, self._stack, self.names = hosts, folder, stack, folder / "hosts"
        self.names.write_text("127.0.0.1 localhost\n" + "".join(f"{one.address} {one.name}\n" for one in hosts))

    def command(self, name, disk=None, **variables):
        machine = Machine(self.hosts[name], self.names, disk)
        return self._stack.enter_context(Command(machine, self.folder, os.environ | IN_NAMESPACES | variables))

    def begin(self, name, *flags, script=(DDP, "--until", "end"), **options):
        command = self.command(name, **options)
        command.begin(*flags, *script)
        return command

    def events(self, kind):
        lines = (self.folder / ".orch/far@a/events.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def finish(self, *commands):
        (self.folder / "end").touch()
        assert [command.end() for command in commands] == [0] * len(commands), commands[0].output()


@pytest.fixture
def site(tmp_path):
    with Hosts("abcd") as hosts, contextlib.ExitStack() as stack:
        yield Site(hosts, tmp_path, stack)


def meeting(host):
    return "--rdzv-backend", "c10d", "--rdzv-endpoint", host


def test_two_jobs_with_one_folder_name_port_and_token_stay_apart(site):
    def begin(names, *words):
        return [site.begin(name, "--nnodes", "2", *meeting(names[0]), script=(DDP, *words)) for name in names]

    first = begin("ab", "--every", "0", "--until", "end")
    first[0].wait_for_steps(2)
    second = begin("cd", "--every", "0", "--steps", "5")
    assert [command.end() for command in second] == [0, 0], second[0].output()
    assert json.loads((site.folder / ".orch/far@d/summary.json").read_text())["steps"] == 5
    site.finish(*first)
    assert len(site.events("view")) == 1


def test_a_job_starts_at_a_name_that_appears_late_and_leads_to_a_forwarded_port(site):
    a, c = site.hosts["a"], site.hosts["c"]
    with c.popen([sys.executable, "-c", FORWARDER, c.address, a.address]) as forwarder:
        try:
            flags = "--nnodes", "2", "--master-addr", "service.test"
            commands = [site.begin(name, *flags, "--node-rank", str(rank)) for rank, name in enumerate("ab")]
            output = commands[0].output
            commands[0].until(lambda: "is not known yet" in output() and "asking service.test" in output())
            with site.names.open("a") as names:
                names.write(f"{c.address} service.test\n")
            commands[0].wait_for_steps(2)
            site.finish(*commands)
        finally:
            forwarder.kill()


def test_a_paused_agent_restarts_nothing_even_while_the_script_makes_no_steps(site):
    flags = "--nnodes", "2", *meeting("a"), "--rdzv-conf", "keep_alive_interval=2"
    script = DDP, "--until", "end", "--every", "60", "--pause", "14", "--fault=sleep:1:60:0"
    commands = [site.begin(name, *flags, script=script) for name in "ab"]
    commands[0].wait_for_steps(2)
    os.kill(commands[1].pid, signal.SIGSTOP)
    commands[0].wait_for(lambda status: status["step"] > 60)
    os.kill(commands[1].pid, signal.SIGCONT)
    commands[0].until(lambda: site.events("host-back"))
    site.finish(*commands)
    assert ([event["host"] for event in site.events("host-silent")], len(site.events("view"))) == (["b"], 1)


@pytest.mark.parametrize("fault", ["device", "disk", "unkillable"])
@pytest.mark.clock
def test_a_bad_host_costs_at_most_90_s_and_no_restart_of_the_budget(site, fault):
    disk = site.folder / "disk"
    disk.mkdir()
    on_b = {
        "device": {"ORCH_MACHINE": "b", "script": (DDP, "--until", "end", "--broken", "b")},
        "disk": {"disk": disk, "LOCAL_DISK": str(disk), "ORCH_HOME": str(disk / "orch")},
    }.get(fault, {})
    flags = "--nnodes", "2:3", "--max-restarts", "1", *meeting("a"), "--rdzv-conf", "last_call_timeout=600"
    commands = [site.begin(name, *flags, **(on_b if name == "b" else {})) for name in "abc"]
    watcher = commands[0]
    status = watcher.wait_for(lambda status: status["view"]) if fault == "device" else watcher.wait_for_steps(3)
    began = time.monotonic()
    with contextlib.ExitStack() as stack:
        if fault == "unkillable":
            stack.enter_context(unkillable(status["workers"][1]["pid"]))
        elif fault == "disk":
            with pytest.raises(OSError, match="No space"):
                Path(f"/proc/{commands[1].pid}/root{disk}/filler").write_bytes(bytes(65 << 20))
        status = watcher.wait_for_steps(2)
        took_s = time.monotonic() - began
        print(f"{fault}: {took_s:.1f} s")
        assert (took_s <= 90, [row["host"] for row in status["workers"]]) == (True, ["a", "c"])
        os.kill(status["workers"][0]["pid"], signal.SIGKILL)  # the one restart that is allowed is still there
        watcher.wait_for_steps(2, status["view"]["number"])
        site.finish(*commands)
    (event,) = site.events("host-set-aside")
    evidence = {"device": "uncorrectable ECC error", "disk": "No space left", "unkillable": "not ended by SIGKILL"}
    assert (event["host"], evidence[fault] in event["text"]) == ("b", True), event


@pytest.mark.skipif(not (shutil.which("slurmctld") and shutil.which("munged")), reason="Slurm is not installed")
def test_the_manuals_job_script_survives_a_node_that_slurm_sets_down(site):
    script = re.search(r"```bash\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
    script = re.sub(r"#SBATCH --gpus.*\n", "", script).replace("--nodes=4", "--nodes=3").replace("2:4", "2:3")
    script = script.replace("--nproc-per-node 8", "--job far").replace("train.py", f"{DDP} --until end")
    (site.folder / "job.sh").write_text(script)
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder:
        cluster = Cluster([Machine(host, site.names) for host in site.hosts], Path(folder))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        login = site.command("a", SLURM_CONF=cluster.environment["SLURM_CONF"], PATH=path)
        login.run("sbatch", "--output=out", "job.sh")
        login.wait_for(lambda status: status["survives"] == 1 and len(status["workers"]) == 3 and status["step"])
        lose(site.hosts, "d")
        login.run("scontrol", "update", "NodeName=d", "State=DOWN", "Reason=lost")
        login.wait_for_steps(2, after_view=1)
        assert login.run("squeue", "--noheader", "--format=%T %D").split() == ["RUNNING", "2"]
        (site.folder / "end").touch()
        login.until(lambda: (site.folder / ".orch/far@b/summary.json").exists())
        assert json.loads((site.folder / ".orch/far@b/summary.json").read_text())["status"] == "finished"
