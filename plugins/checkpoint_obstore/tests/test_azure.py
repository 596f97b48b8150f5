"""The suite for stores against Microsoft's own emulator of Azure Blob Storage, where it is installed.

``npm install -g azurite``
"""

import base64
import hashlib
import hmac
import shutil
import socket
import subprocess
import urllib.request
import uuid
from collections.abc import Iterator, Mapping
from email.utils import formatdate

import pytest

from orch_checkpoint_obstore.store import BucketStore
from orch_core.testing.checkpoint import CheckpointSuite
from orch_testing.die_with_parent import end_with_parent
from orch_testing.polling import hang_limit, wait_until
from tests.support.ports import is_listening

PROGRAM = "azurite-blob"
ACCOUNT = "devstoreaccount1"
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="  # everybody's
VERSION = "2021-08-06"
START_S = hang_limit(60.0)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.thorough,  # CI does not install the server
    pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="azurite is not installed"),
]


@pytest.fixture(scope="module")
def azure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of an account."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        port = found.getsockname()[1]
    options = ["--silent", "--skipApiVersionCheck", "--disableTelemetry", "--inMemoryPersistence"]
    command = [PROGRAM, "--blobPort", str(port), *options]
    folder = tmp_path_factory.mktemp("azure")
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, preexec_fn=end_with_parent) as server:
        wait_until(lambda: is_listening(port), "the server listens", timeout_s=START_S)
        yield f"http://127.0.0.1:{port}/{ACCOUNT}"
        server.terminate()


@pytest.fixture
def container(azure: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of a new one."""
    for name, value in variables(azure).items():
        monkeypatch.setenv(name, value)
    name = uuid.uuid4().hex
    date = formatdate(usegmt=True)
    signed = (
        f"PUT{12 * chr(10)}x-ms-date:{date}\nx-ms-version:{VERSION}\n/{ACCOUNT}/{ACCOUNT}/{name}\nrestype:container"
    )
    signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed.encode(), hashlib.sha256)).decode()
    headers = {"x-ms-date": date, "x-ms-version": VERSION, "Authorization": f"SharedKey {ACCOUNT}:{signature}"}
    make = urllib.request.Request(f"{azure}/{name}?restype=container", method="PUT", headers=headers)
    with urllib.request.urlopen(make, timeout=START_S):
        return f"az://{name}"


def variables(address: str) -> Mapping[str, str]:
    """Of a user of this account. They are complete: the library must not look for anything elsewhere."""
    return {
        "AZURE_STORAGE_ENDPOINT": address,
        "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
        "AZURE_STORAGE_ACCOUNT_KEY": KEY,
        "NO_PROXY": "127.0.0.1",
    }


class TestAzure(CheckpointSuite):
    @pytest.fixture
    def store(self, container: str) -> BucketStore:
        return BucketStore(f"{container}/some/folder")


def test_a_folder_in_a_container_has_the_name_that_was_given(container: str) -> None:
    names = ["run#3", "what?", "lr=0.1,layers=[32,32]", "50%", "a%20b", "a b", "a+b", "größe"]
    for name in names:
        store = BucketStore(f"{container}/{name}")
        store.put("key", name.encode())
        assert list(store.list("")) == ["key"]
    assert list(BucketStore(container).list("")) == sorted(f"{name}/key" for name in names)
