"""The suite for stores against a real server: Ceph's, of one monitor and one disk in memory, where it is installed.

On Debian: ``apt-get install radosgw ceph-mon ceph-osd``.
"""

import shutil
import socket
import subprocess
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import obstore
import pytest

from orch_checkpoint_obstore import clouds
from orch_checkpoint_obstore.store import BucketStore
from orch_core.testing.checkpoint import CheckpointSuite
from orch_testing.die_with_parent import end_with_parent
from orch_testing.polling import hang_limit, wait_until
from tests.support.intensity import by_intensity
from tests.support.ports import is_listening
from tests.support.power_cuts import survive_power_cuts

SMALL = Path(__file__).parents[3] / "tests" / "scripts" / "small.py"
PROGRAMS = ("radosgw", "radosgw-admin", "ceph", "ceph-mon", "ceph-osd")
START_S = hang_limit(60.0)
SETTINGS = """\
[global]
fsid = {cluster}
mon host = [v2:127.0.0.1:{monitor}/0]
public network = 127.0.0.0/8
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind ipv6 = false
auth cluster required = cephx
auth service required = cephx
auth client required = cephx
keyring = {folder}/keyring
run dir = {folder}
admin socket =
log file =
mon data = {folder}/monitor
osd data = {folder}/disk
osd objectstore = memstore
osd pool default size = 1
osd pool default min size = 1
osd pool default pg num = 4
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
mon allow pool size one = true
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(by_intensity(400, high=900)),  # the cluster needs 15 s, and more beside other tests
    pytest.mark.thorough,  # CI does not install the server
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="radosgw, ceph-mon and ceph-osd are not installed"),
]


class Cluster:
    """In a folder. What it starts ends with :meth:`close`, and with this process at the latest."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: list[subprocess.Popen[bytes]] = []

    def start(self) -> str:
        """The address that speaks S3, where `someone` with the key `secret` has an account."""
        monitor, gateway = _free_port(), _free_port()
        cluster, disk = str(uuid.uuid4()), str(uuid.uuid4())
        settings = SETTINGS.format(cluster=cluster, monitor=monitor, folder=self._folder)
        (self._folder / "ceph.conf").write_text(settings)
        for name in ("monitor", "disk"):
            (self._folder / name).mkdir()
        rights = ("--cap", "mon", "allow *", "--cap", "osd", "allow *")
        self._run("ceph-authtool", "-C", "keyring", "--gen-key", "-n", "mon.", "--cap", "mon", "allow *")
        self._run("ceph-authtool", "keyring", "--gen-key", "-n", "client.admin", *rights)
        self._run("monmaptool", "--create", "--fsid", cluster, "--addv", "a", f"[v2:127.0.0.1:{monitor}]", "map")
        self._run("ceph-mon", "--mkfs", "-i", "a", "--monmap", "map")
        self._keep("ceph-mon", "-f", "-i", "a")
        self._run("ceph", "osd", "new", disk)
        key = ("--keyring", "disk/keyring")
        self._run("ceph-osd", "-i", "0", "--no-mon-config", "--mkfs", "--osd-uuid", disk, "--mkkey", *key)
        self._run("ceph", "auth", "add", "osd.0", "osd", "allow *", "mon", "allow profile osd", "-i", "disk/keyring")
        self._keep("ceph-osd", "-f", "-i", "0", *key)
        account = ("--uid=someone", "--display-name=someone", "--access-key=someone", "--secret-key=secret")
        self._run("radosgw-admin", "user", "create", *account)
        self._keep("radosgw", "-f", "-n", "client.admin", f"--rgw-frontends=beast endpoint=127.0.0.1:{gateway}")
        wait_until(lambda: is_listening(gateway), "the server listens", timeout_s=START_S)
        return f"http://127.0.0.1:{gateway}"

    def close(self) -> None:
        for process in reversed(self._running):
            process.terminate()
            process.wait()

    def _command(self, program: str, *words: str) -> list[str]:
        return [program, "-c", str(self._folder / "ceph.conf"), *words]

    def _run(self, program: str, *words: str) -> None:
        tool = program in ("ceph-authtool", "monmaptool")  # they know no settings
        command = [program, *words] if tool else self._command(program, *words)
        done = subprocess.run(command, cwd=self._folder, capture_output=True, text=True, timeout=START_S, check=False)
        assert done.returncode == 0, done.stderr

    def _keep(self, program: str, *words: str) -> None:
        with (self._folder / f"{program}.out").open("wb") as out:
            command = self._command(program, *words)
            process = subprocess.Popen(
                command, cwd=self._folder, stdout=out, stderr=out, stdin=subprocess.DEVNULL, preexec_fn=end_with_parent
            )
        self._running.append(process)


@pytest.fixture(scope="module")
def ceph(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("ceph"))
    try:
        yield cluster.start()
    finally:
        cluster.close()


class TestCeph(CheckpointSuite):
    @pytest.fixture
    def store(self, ceph: str, use: Callable[[str], None]) -> BucketStore:
        use(ceph)
        return BucketStore(f"{_new_bucket()}/some/folder")


@pytest.mark.live
def test_a_job_goes_on_from_the_bucket_whenever_all_its_processes_die(
    tmp_path: Path, ceph: str, use: Callable[[str], None]
) -> None:
    use(ceph)
    survive_power_cuts(tmp_path, SMALL, place=f"{_new_bucket()}/orch", rounds=by_intensity(3, high=50))


def _new_bucket() -> str:
    """Its URL."""
    url = f"s3://{uuid.uuid4().hex}"
    make = obstore.sign(clouds.opened(url, 5.0), "PUT", "", timedelta(minutes=1))
    with urllib.request.urlopen(urllib.request.Request(make, method="PUT"), timeout=START_S):
        return url


def _free_port() -> int:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])
