"""Tests that all workers but one discard what the script adds to a file, and nothing else."""

import builtins
import io
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader

from orch_adapters.main_worker import single_writes

FORMS = {
    "open": "with open(path, 'a') as file: file.write('row')",
    "pathlib": "with path.open(mode='ab') as file: file.write(b'row')",
}


class Worker:
    """A worker whose script runs in this process, with an `open` of its own."""

    def __init__(self, folder, monkeypatch, *, is_main):
        (folder / "job" / "outputs").mkdir(parents=True, exist_ok=True)
        self.session = SimpleNamespace(
            folder=folder / "job",
            spec=SimpleNamespace(name="job"),
            decisions=SimpleNamespace(began_at=1.0),
            outputs=SimpleNamespace(),
            is_main=is_main,
            steps_applied=0,
        )
        self.discarded, self._monkeypatch = [], monkeypatch
        with self._using(builtins.open):  # so that the patch is undone
            single_writes.discard_while(self.session, lambda: True, self.discarded.append)
            self._open = builtins.open

    @contextmanager
    def _using(self, function):
        with self._monkeypatch.context() as patch:
            for module in (builtins, io):
                patch.setattr(module, "open", function)
            yield

    def running(self):
        return self._using(self._open)

    def run(self, source, **names):
        with self.running():
            exec(source, names := {"__name__": "__main__", "os": os, **names})
        return names


@pytest.fixture
def discarded(workers):
    with workers["w1"].running():
        yield workers["w1"].discarded


@pytest.fixture
def workers(tmp_path, monkeypatch):
    return {"w0": Worker(tmp_path, monkeypatch, is_main=True), "w1": Worker(tmp_path, monkeypatch, is_main=False)}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("module", ["__main__", "orch_adapters.write_turns", "logging", "numpyro"])
def test_only_an_append_of_the_script_itself_is_discarded(tmp_path, discarded, module, form):
    path = tmp_path / "log"
    inner = {"__name__": module, "path": path}
    exec("exec(source, inner)", {"__name__": "__main__", "source": FORMS[form], "inner": inner})
    is_script = module == "__main__"
    assert (path.exists(), discarded) == (not is_script, [str(path)] * is_script)


def appender(path):
    """Return a function of the script that appends to `path` and syncs the file."""
    names = {"__name__": "__main__", "path": path, "os": os}
    exec("def append(_=None):\n with open(path, 'a') as file: file.write('row'); file.flush(); os.fsync(file)", names)
    return names["append"]


def test_a_script_may_sync_a_file_whose_rows_are_discarded(tmp_path, discarded):
    appender(path := tmp_path / "log")()
    assert (path.exists(), discarded) == (False, [str(path)])


def test_the_rows_of_a_data_loader_and_of_another_thread_are_kept(tmp_path, discarded):
    append = appender(path := tmp_path / "log")
    list(DataLoader(range(2), collate_fn=append))
    with ThreadPoolExecutor() as pool:
        pool.submit(append).result()
    assert (path.read_text(), discarded) == ("row" * 3, [])


@pytest.mark.parametrize("earlier", ["header\n", None])
def test_a_script_that_also_reads_its_log_sees_the_earlier_rows_and_adds_none(tmp_path, discarded, earlier):
    path = tmp_path / "log"
    if earlier:
        path.write_text(earlier)
    names = {"__name__": "__main__", "path": path}
    exec("with open(path, 'a+') as file: file.write('row'); file.seek(0); seen = file.read()", names)
    assert names["seen"] == f"{earlier or ''}row"
    assert (path.read_text() if path.exists() else None, discarded) == (earlier, [str(path)])


UPDATES = {
    "rewritten": "seen = (path.read_text() if path.exists() else '') + row; path.write_text(seen)",
    "in place": "path.exists() or path.write_text('')\nwith open(path, 'r+') as f: seen = f.read() + row; f.write(row)",
}


@pytest.mark.parametrize("form", UPDATES)
@pytest.mark.parametrize("order", [("w0", "w1"), ("w1", "w0")])
def test_a_file_that_every_worker_updates_gets_each_row_once(tmp_path, workers, order, form):
    path = tmp_path / "table"
    for step, rows in enumerate(["ab", "c", "de"]):
        for name in order:
            workers[name].session.steps_applied = step
            for row in rows:
                workers[name].run(UPDATES[form], path=path, row=row)
    assert path.read_text() == "abcde"


def test_a_repeated_step_does_not_add_the_rows_with_which_another_worker_has_created_the_file(tmp_path, workers):
    workers["w1"].run(UPDATES["rewritten"], path=(path := tmp_path / "table"), row="a")
    for workers["w0"].session.steps_applied, row in ((0, "a"), (1, "b")):
        workers["w0"].run(UPDATES["rewritten"], path=path, row=row)
    assert path.read_text() == "ab"


def test_a_worker_reads_back_its_own_updates_and_not_those_of_a_faster_main_worker(tmp_path, workers):
    (path := tmp_path / "table").write_text("a")
    workers["w1"].run(UPDATES["rewritten"], path=path, row="b")
    path.write_text("abc")
    assert workers["w1"].run(UPDATES["rewritten"], path=path, row="c")["seen"] == "abc"
    assert workers["w1"].discarded == [str(path)] * 2


def test_every_worker_writes_a_file_that_it_has_not_read(tmp_path, workers):
    (path := tmp_path / "draft").write_text("old")
    workers["w1"].run("path.write_text('new'); os.replace(path, path.with_name('final'))", path=path)
    assert ((tmp_path / "final").read_text(), workers["w1"].discarded) == ("new", [])


def test_the_main_worker_updates_a_file_that_it_has_written_after_another_worker(tmp_path, workers):
    path = tmp_path / "scores"
    for name in ("w1", "w0"):
        workers[name].run("path.write_text('a')", path=path)
    for name in ("w1", "w0"):
        workers[name].run(UPDATES["rewritten"], path=path, row="b")
    assert (path.read_text(), workers["w1"].discarded) == ("ab", [str(path)])


@pytest.mark.parametrize(
    "source",
    [
        "for text in 'ab': path.write_text(text); path.read_text()",
        "path.read_bytes()\nwith open(path, 'r+b') as file: file.write(b'b')",
    ],
)
def test_a_scratch_file_and_a_binary_file_that_is_changed_in_place_stay_real(tmp_path, workers, source):
    (path := tmp_path / "scratch").write_text("0")
    workers["w1"].run(source, path=path)
    assert (path.read_text(), workers["w1"].discarded) == ("b", [])


def test_a_worker_sees_the_real_file_again_after_the_next_step(tmp_path, workers):
    (path := tmp_path / "state").write_text("a")
    workers["w1"].run(UPDATES["rewritten"], path=path, row="b")
    path.write_text("edited")
    workers["w1"].session.steps_applied += 1
    assert workers["w1"].run("seen = path.read_text()", path=path)["seen"] == "edited"


@pytest.mark.parametrize("is_own", [False, True])
def test_a_read_waits_for_the_writer_unless_that_is_the_script_itself(tmp_path, workers, monkeypatch, is_own):
    def finish_writing(_seconds):
        file.write("whole")
        file.close()

    monkeypatch.setattr(single_writes, "time", SimpleNamespace(monotonic=lambda: 0, sleep=finish_writing))
    if not is_own:
        monkeypatch.setattr(single_writes, "open_for_writing", dict)
    with open(path := tmp_path / "table", "w") as file:
        assert workers["w1"].run("seen = path.read_text()", path=path)["seen"] == ("" if is_own else "whole")
