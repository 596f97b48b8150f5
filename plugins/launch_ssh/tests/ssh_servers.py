"""A real sshd on each of some hosts that are network namespaces."""

import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from orch_testing.live import HANG_S, POLL_S
from orch_testing.netns import Host
from orch_testing.polling import wait_until

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")


def start_servers(hosts: Iterable[Host], folder: Path, *, private: Path | None = None) -> Mapping[str, object]:
    """Start an sshd on each host, which ends with the host. Once all listen, return the ssh options for logging in.

    Each host gets its own empty file system at the path `private`, if that is given.
    """
    key = folder / "key"
    if not key.exists():
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    options = {
        "AuthorizedKeysFile": f"{key}.pub",
        "HostKey": key,
        "PermitRootLogin": "yes",
        # A test that kills a host must not interrupt the start-up files of the real user's shell.
        "SetEnv": f"PYTHONPATH={os.environ.get('PYTHONPATH', '')} HOME={folder}",
        "StrictModes": "no",
        "UsePAM": "no",
    }
    pid_files = []  # sshd writes its own when it listens
    for host in hosts:
        pid_files.append(folder / f"sshd-{host.name}.pid")
        pid_files[-1].unlink(missing_ok=True)
        words = [f"-o{name}={value}" for name, value in {**options, "PidFile": pid_files[-1]}.items()]
        hidden = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(private)]
        host.popen(
            [*(hidden if private else ()), str(SSHD), "-D", "-f", "/dev/null", *words], stderr=subprocess.DEVNULL
        )
    wait_until(
        lambda: all(path.exists() for path in pid_files),
        "an sshd has not started",
        timeout_s=HANG_S,
        interval_s=POLL_S,
    )
    return {"IdentityFile": key, "StrictHostKeyChecking": "no", "UserKnownHostsFile": folder / "known"}
