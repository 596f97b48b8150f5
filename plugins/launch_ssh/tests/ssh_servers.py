"""A real sshd on each of some hosts that are network namespaces."""

import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from orch_core.testing.netns import Host

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")


def start_servers(hosts: Iterable[Host], folder: Path, *, private: Path | None = None) -> Mapping[str, object]:
    """Start an sshd on each host, which ends with the host, and return the ssh options for logging in.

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
        "PidFile": "none",
        # A test that kills a host must not interrupt the start-up files of the real user's shell.
        "SetEnv": f"PYTHONPATH={os.environ.get('PYTHONPATH', '')} HOME={folder}",
        "StrictModes": "no",
        "UsePAM": "no",
    }
    for host in hosts:
        words = [f"-o{name}={value}" for name, value in options.items()]
        hidden = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(private)]
        host.popen(
            [*(hidden if private else ()), str(SSHD), "-D", "-f", "/dev/null", *words], stderr=subprocess.DEVNULL
        )
    return {"IdentityFile": key, "StrictHostKeyChecking": "no", "UserKnownHostsFile": folder / "known"}
