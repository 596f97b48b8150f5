import errno
import io
import multiprocessing
import os
import re
import signal

import pytest
import torch

from orch_core import filesystem as atomic
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.checkpoint import save_once
from orch_runtime.worker.checkpoint.save_once import FileSaver


def test_a_single_worker_that_saves_a_file_twice_in_one_step_leaves_the_second_version(tmp_path):
    saver = FileSaver(None)
    saver.save(tmp_path / "m.pt", {"step": 1}, 1)
    saver.save(str(tmp_path / "m.pt"), {"step": 1, "again": True}, 1)
    assert torch.load(tmp_path / "m.pt", weights_only=True) == {"step": 1, "again": True}
    assert os.listdir(tmp_path) == ["m.pt"]


def test_when_all_members_save_the_same_file_only_the_first_of_them_writes_it(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(save_once, "_write", lambda target, obj, mark: written.append(obj))
    (tmp_path / "job").mkdir()
    savers = [FileSaver(tmp_path / "job") for _ in range(3)]
    for step in (4, 9):
        for name, saver in zip("abc", savers, strict=True):
            saver.save(tmp_path / "m.pt", (step, name, 0), step)
            saver.save(tmp_path / "m.pt", (step, name, 1), step)
    savers[1].save(tmp_path / "m.pt", "late", 4)
    assert written == [(4, "a", 0), (4, "a", 1), (9, "a", 0), (9, "a", 1)]


def die_in_save(folder):
    real = os.replace
    os.replace = lambda *names: os.kill(os.getpid(), signal.SIGKILL) if names[1].name == "m.pt" else real(*names)
    FileSaver(folder / "job").save(folder / "out" / "m.pt", {"writer": "killed"}, 3)


@pytest.mark.slow
def test_the_next_worker_completes_a_killed_writers_save_and_removes_its_temporary_file(tmp_path):
    (tmp_path / "job").mkdir()
    (tmp_path / "out").mkdir()
    process = multiprocessing.get_context("spawn").Process(target=die_in_save, args=(tmp_path,))
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL
    [left] = os.listdir(tmp_path / "out")
    assert left.startswith(".m.pt.") and left.endswith(".orch-tmp")
    FileSaver(tmp_path / "job").save(tmp_path / "out" / "m.pt", {"writer": "next"}, 3)
    assert os.listdir(tmp_path / "out") == ["m.pt"]
    assert torch.load(tmp_path / "out" / "m.pt", weights_only=True) == {"writer": "next"}


def test_two_hosts_that_save_to_the_same_shared_path_use_separate_temporary_files(tmp_path, monkeypatch):
    """Each agent has its own job folder and lock. One saves while the other is about to rename its file."""
    savers = []
    for host in "ab":
        (tmp_path / host).mkdir()
        savers.append(FileSaver(tmp_path / host))
    (tmp_path / "shared").mkdir()
    target, real = tmp_path / "shared" / "m.pt", os.replace

    def replace(source, to):
        monkeypatch.setattr(os, "replace", real)
        savers[1].save(target, {"step": 3}, 3)
        real(source, to)

    monkeypatch.setattr(os, "replace", replace)
    savers[0].save(target, {"step": 3}, 3)
    assert torch.load(target, weights_only=True) == {"step": 3}
    assert os.listdir(tmp_path / "shared") == ["m.pt"]


def test_saving_into_a_missing_folder_is_a_clear_error(tmp_path):
    with pytest.raises(ConfigurationError, match="there is no folder"):
        FileSaver(None).save(tmp_path / "none" / "m.pt", {}, 0)


def test_calling_orchs_save_with_object_and_path_swapped_raises_an_error_that_shows_the_right_call(tmp_path):
    target = tmp_path / "m.pt"
    for path in (target, str(target)):
        with pytest.raises(ConfigurationError, match=re.escape(f"write run.save({str(target)!r}, obj)")):
            FileSaver(None).save({"step": 1}, path, 1)
    with pytest.raises(ConfigurationError, match=r"was given BytesIO: write run\.save\('model\.pt', obj\)"):
        FileSaver(None).save(io.BytesIO(), {"step": 1}, 1)
    assert os.listdir(tmp_path) == []


def test_saving_an_unpicklable_object_raises_an_error_and_leaves_no_file(tmp_path):
    with pytest.raises(Exception, match="pickle"):
        FileSaver(None).save(tmp_path / "m.pt", lambda: None, 0)
    assert os.listdir(tmp_path) == []


def test_a_full_disk_raises_an_error_that_names_the_file(tmp_path, monkeypatch):
    real = open

    class Full:
        """A file on a disk with room for a hundred bytes."""

        def __init__(self, file):
            self.file = file

        def __getattr__(self, name):
            return getattr(self.file, name)

        def __enter__(self):
            return self

        def __exit__(self, *error):
            self.file.close()

        def write(self, data):
            if self.file.tell() > 100:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return self.file.write(data)

    monkeypatch.setattr(atomic, "open", lambda *args: Full(real(*args)), raising=False)
    with pytest.raises(ConfigurationError, match=r"m\.pt'\) could not write the file: No space left on device$"):
        FileSaver(None).save(tmp_path / "m.pt", {"x": torch.zeros(10_000)}, 1)
    assert os.listdir(tmp_path) == []


def test_after_a_rollback_the_repeated_steps_write_their_files_again(tmp_path):
    path = tmp_path / "m.pt"
    FileSaver(tmp_path).save(path, "damaged", 9)
    FileSaver(tmp_path, generation=1).save(path, "from before training", -1)
    assert torch.load(path) == "damaged"
    FileSaver(tmp_path, generation=1).save(path, "healed", 5)
    FileSaver(tmp_path).save(path, "from an old worker", 10)
    assert torch.load(path) == "healed"


@pytest.mark.parametrize("call", ["open", "pwrite"])
def test_a_full_disk_under_the_jobs_folder_does_not_prevent_a_save_elsewhere(tmp_path, monkeypatch, call):
    real = getattr(os, call)

    def full(target, *rest):
        if call == "open" and "saves" not in os.fspath(target).split(os.sep):
            return real(target, *rest)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, call, full)
        FileSaver(tmp_path).save(tmp_path / "m.pt", {"step": 1}, 1)
    assert torch.load(tmp_path / "m.pt", weights_only=True) == {"step": 1}


def test_a_save_writes_through_a_symbolic_link_and_keeps_a_private_model_private(tmp_path):
    model = tmp_path / "model.pt"
    model.touch(0o600)
    (tmp_path / "link.pt").symlink_to(model)
    FileSaver(None).save(tmp_path / "link.pt", "new", 1)
    assert (torch.load(model), model.stat().st_mode & 0o777) == ("new", 0o600)
    assert (tmp_path / "link.pt").is_symlink()
