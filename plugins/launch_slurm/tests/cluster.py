"""A real Slurm on hosts that are network namespaces: a controller on the first, and nodes on the others."""

import os
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from orch_testing.netns import Host
from orch_testing.polling import hang_limit, wait_until

CONFIGURATION = """\
ClusterName=lab
SlurmctldHost={names[0]}({addresses[0]})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
ReturnToService=2
MailProg=/bin/true
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool.%n
SlurmdPidFile={folder}/%n.pid
SlurmctldPidFile={folder}/controller.pid
SlurmctldLogFile={folder}/controller.log
SlurmdLogFile={folder}/%n.log
{nodes}
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
NODE = "NodeName={name} NodeAddr={address} {size} State=UNKNOWN"
SMALL, BY_CORES = "CPUs=2 RealMemory=1000", "SelectTypeParameters=CR_Core\n"
START_S = hang_limit(20.0)


class Cluster:
    """A real Slurm cluster that ends with its hosts. `folder` must be a short path, because it holds a Unix socket.

    `size` describes each node, and `settings` are more lines of slurm.conf.
    """

    def __init__(self, hosts: Iterable[Host], folder: Path, size: str = SMALL, settings: str = BY_CORES) -> None:
        self._folder = folder
        self.environment: Mapping[str, str] = {**os.environ, "SLURM_CONF": str(folder / "slurm.conf")}
        all_hosts = [*hosts]
        nodes = [NODE.format(name=host.name, address=host.address, size=size) for host in all_hosts[1:]]
        names, addresses = [host.name for host in all_hosts], [host.address for host in all_hosts]
        text = CONFIGURATION.format(names=names, addresses=addresses, folder=folder, nodes="\n".join(nodes))
        (folder / "slurm.conf").write_text(settings + text)
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        for name in ("state", *(f"spool.{name}" for name in names)):
            (folder / name).mkdir()
        self._start_munge(all_hosts[0])
        self._start(all_hosts[0], "slurmctld", "-D", "-i")
        for host in all_hosts[1:]:
            self._start(host, "slurmd", "-D", "-N", host.name)

    def _start_munge(self, host: Host) -> None:
        key = self._folder / "key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o400)
        files = {"key-file": key, "socket": self._folder / "munge"}
        files |= {name: self._folder / f"munge.{name}" for name in ("pid-file", "log-file", "seed-file")}
        self._start(host, "munged", "--foreground", "--force", *(f"--{name}={path}" for name, path in files.items()))
        wait_until(lambda: files["socket"].exists(), "munged has not started", timeout_s=START_S)

    def _start(self, host: Host, *program: str) -> None:
        """Start a daemon under the host's own host name, which Slurm checks against its configuration."""
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host.name, *program]
        host.popen(named, env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
