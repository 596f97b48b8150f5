"""Files that are written whole or not at all."""

import errno
import os
import stat
from pathlib import Path

import pytest

from orch_consensus_raft.wal import WriteAheadLog
from orch_core.contracts.ids import CoordinatorId
from orch_core.filesystem import exists, write_atomically


def test_a_file_is_written_whole_or_not_at_all(tmp_path):
    path = tmp_path / "summary.json"
    path.write_text("old")
    (tmp_path / "taken").mkdir()
    with pytest.raises(OSError, match="directory"):
        write_atomically(path, b"new", temporary=tmp_path / "taken")
    (tmp_path / "taken").rmdir()
    assert path.read_text() == "old"
    write_atomically(path, b"new")
    assert path.read_text() == "new"
    assert os.listdir(tmp_path) == ["summary.json"]
    write_atomically(Path("/dev/null"), b"x")
    assert stat.S_ISCHR(os.stat("/dev/null").st_mode)


def test_an_atomic_write_that_fails_half_way_keeps_the_old_file_and_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "model"
    path.write_text("old")

    def write(file):
        file.write(b"half of the")
        raise ValueError("no more")

    with pytest.raises(ValueError, match="no more"):
        write_atomically(path, write)
    assert (path.read_text(), os.listdir(tmp_path)) == ("old", ["model"])


def test_an_atomic_write_accepts_a_callback_that_writes_the_content(tmp_path):
    write_atomically(tmp_path / "model", lambda file: file.write(b"new"), temporary=tmp_path / "scratch")
    assert (tmp_path / "model").read_bytes() == b"new"
    assert os.listdir(tmp_path) == ["model"]


def test_an_atomic_write_sets_the_requested_file_permissions(tmp_path):
    write_atomically(tmp_path / "job.json", b"{}", mode=0o600)
    assert stat.S_IMODE((tmp_path / "job.json").stat().st_mode) == 0o600


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP])
def test_writes_succeed_on_a_file_system_that_cannot_fsync_folders(tmp_path, monkeypatch, code):
    def flush(file):
        if stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", flush)
    write_atomically(tmp_path / "summary.json", b"new")
    assert (tmp_path / "summary.json").read_bytes() == b"new"
    log = WriteAheadLog(tmp_path / "c0", CoordinatorId("c0"))
    log.open()
    log.close()


@pytest.mark.parametrize(("old", "given", "new"), [(0o600, None, 0o600), (0o660, None, 0o660), (0o644, 0o600, 0o600)])
def test_a_replaced_file_keeps_its_permissions_unless_others_are_given(tmp_path, old, given, new):
    path = tmp_path / "model.pt"
    path.write_text("old")
    path.chmod(old)
    os.utime(path, (1, 1))
    modes = []
    write_atomically(path, lambda file: modes.append(stat.S_IMODE(os.fstat(file.fileno()).st_mode)), mode=given)
    assert (modes, stat.S_IMODE(path.stat().st_mode)) == ([0o600], new)
    assert path.stat().st_mtime > 1


def test_only_a_missing_file_counts_as_missing(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert [exists(tmp_path / name) for name in ("file", "other", "file/inside")] == [True, False, False]
    with pytest.raises(OSError, match="symbolic links"):
        exists(tmp_path / "loop")
