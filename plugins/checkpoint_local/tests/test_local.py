import errno
import fcntl
import os
import signal
import stat
import subprocess
import sys
import threading
import time

import pytest

from orch_checkpoint_local.store import FOREIGN_UNTOUCHED_S, LACKING, UNTOUCHED_S, LocalStore
from orch_core.contracts.errors import ConfigurationError
from orch_core.plugins import Plugins
from orch_core.testing.checkpoint import CheckpointSuite


class TestLocalStore(CheckpointSuite):
    @pytest.fixture
    def store(self, tmp_path):
        return LocalStore(tmp_path / "not" / "there")


def refuse(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.fixture
def poor(monkeypatch):
    """File systems without hard links, without locks, and that cannot flush a folder."""
    fsync = os.fsync

    def flush(file):
        if stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        fsync(file)

    monkeypatch.setattr(os, "link", refuse(errno.EPERM))
    monkeypatch.setattr(os, "fsync", flush)
    monkeypatch.setattr(fcntl, "flock", refuse(errno.ENOLCK))


@pytest.mark.usefixtures("poor")
class TestPoorFileSystem(TestLocalStore):
    pass


@pytest.mark.usefixtures("poor")
def test_without_exclusive_renames_a_sentence_names_the_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("orch_checkpoint_local.store.LACKING", LACKING | {errno.EEXIST})
    store = LocalStore(tmp_path)
    store.put("once", b"first")
    with pytest.raises(ConfigurationError, match=f"{tmp_path} has neither hard links nor exclusive renames"):
        store.put_if_absent("once", b"second")
    assert os.listdir(tmp_path) == ["once"]


@pytest.mark.usefixtures("poor")
def test_without_locks_what_has_not_changed_for_a_day_is_a_dead_writers(tmp_path):
    store = LocalStore(tmp_path)
    store.put("a/b", b"")
    for name, age_s in (
        (".old.0123456789abcdef.host-00000000.tmp", 2 * UNTOUCHED_S),
        (".new.0123456789abcdef.host-00000000.tmp", 0.0),
    ):
        (tmp_path / "a" / name).write_bytes(b"half")
        os.utime(tmp_path / "a" / name, 2 * (time.time() - age_s,))
    store.put("c/d", b"")
    assert sorted(path.name for path in tmp_path.rglob("*")) == [
        ".new.0123456789abcdef.host-00000000.tmp",
        "a",
        "b",
        "c",
        "d",
    ]


def test_another_hosts_file_stays_for_a_while_although_it_shows_no_lock(tmp_path):
    (tmp_path / "a").mkdir()
    for name, age_s in (
        (".old.0123456789abcdef.host-00000000.tmp", 2 * FOREIGN_UNTOUCHED_S),
        (".new.0123456789abcdef.host-00000000.tmp", 0.0),
    ):
        (tmp_path / "a" / name).write_bytes(b"half")
        os.utime(tmp_path / "a" / name, 2 * (time.time() - age_s,))
    LocalStore(tmp_path).put("b/c", b"")
    assert os.listdir(tmp_path / "a") == [".new.0123456789abcdef.host-00000000.tmp"]


def test_a_disk_that_fails_is_no_file_system_that_cannot(tmp_path, monkeypatch):
    fsync = os.fsync

    def flush(file):
        if stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(errno.EIO, "Input/output error")
        fsync(file)

    monkeypatch.setattr(os, "fsync", flush)
    with pytest.raises(OSError, match="Input/output error"):
        LocalStore(tmp_path).put("key", b"")


def test_a_file_system_that_does_not_know_its_size_is_not_full(tmp_path, monkeypatch):
    assert LocalStore(tmp_path).free() > 0
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result([512, 512, 0, 0, 0, 0, 0, 0, 0, 255]))
    assert LocalStore(tmp_path).free() is None


def test_a_path_is_a_url(tmp_path):
    for url in (str(tmp_path), f"local://{tmp_path}"):
        store = Plugins.installed().make_checkpoint_store(url)
        store.put("key", b"value")
        assert (tmp_path / "key").read_bytes() == b"value"


@pytest.mark.parametrize("key", ["", "/etc/passwd", "../up", "a/../b", "a//b", ".hidden", "a/"])
def test_a_key_cannot_leave_the_folder(tmp_path, key):
    with pytest.raises(ConfigurationError, match="not a valid key"):
        LocalStore(tmp_path).put(key, b"")


def test_what_a_killed_writer_leaves_is_not_listed_and_goes_when_the_next_folder_is_made(tmp_path):
    script = (
        "import itertools, sys; from pathlib import Path; from orch_checkpoint_local.store import LocalStore\n"
        "LocalStore(Path(sys.argv[1])).put('a/b', itertools.repeat(bytes(1 << 20)))"
    )
    store = LocalStore(tmp_path)
    with subprocess.Popen([sys.executable, "-c", script, str(tmp_path)]) as writer:
        while not any(path.stat().st_size for path in tmp_path.glob("a/.*.tmp")):
            time.sleep(0.01)
        store.put("c/d", b"")
        assert list(tmp_path.glob("a/.*.tmp")), "it lives"
        os.kill(writer.pid, signal.SIGKILL)
    assert list(store.list("")) == ["c/d"]
    store.put("e/f", b"")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["c", "d", "e", "f"]


def test_writers_get_through_while_others_remove_empty_folders(tmp_path):
    """Each new folder makes its writer look for what is left, and each deleted object its folder."""
    failed = []

    def write(me):
        store = LocalStore(tmp_path)
        try:
            for number in range(100):
                key = f"{number % 3}/{me}"
                store.put(key, b"x")
                assert store.get(key) == b"x"
                store.delete(key)
        except Exception as error:
            failed.append(error)

    writers = [threading.Thread(target=write, args=(me,)) for me in range(4)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert not failed
    assert not list(tmp_path.iterdir())


def test_the_empty_folder_that_a_killed_process_has_left_of_a_checkpoint_is_removed(tmp_path):
    left, written = (f"1a2c3146f4b-step-{step:09d}-1" for step in (10, 15))
    (tmp_path / left).mkdir()
    (tmp_path / "copies" / left).mkdir(parents=True)
    LocalStore(tmp_path).put(f"{written}/part", b"")
    assert sorted(os.listdir(tmp_path)) == [written, "copies"]


def test_the_users_hidden_files_and_empty_folders_stay(tmp_path):
    (tmp_path / "plots").mkdir()
    (tmp_path / ".notes.tmp").touch()
    LocalStore(tmp_path).put("a/b", b"")
    assert sorted(os.listdir(tmp_path)) == [".notes.tmp", "a", "plots"]
