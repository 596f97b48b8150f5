"""Tests of which job may use an autosave folder, and which saves it may load."""

import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from orch_core.contracts import codec
from orch_runtime.api.host import pid_namespace
from orch_testing.polling import wait_until
from orch_torchrun import heartbeats
from orch_torchrun.heartbeats import Beat, Heartbeat
from orch_torchrun.process.claims import Claims, Taken
from orch_torchrun.process.save_folder import Record, SaveFolder

A, B = "a" * 16, "b" * 16


@pytest.fixture(autouse=True)
def _fast_heartbeats(monkeypatch):
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.01)
    monkeypatch.setattr(heartbeats, "POLL_S", 0.01)
    monkeypatch.setattr(heartbeats, "SILENCE_S", 3600)


@contextlib.contextmanager
def running(path, job):
    with contextlib.closing(Heartbeat(path, job, f"job-{job[0]}")) as heartbeat:
        heartbeat.start()
        wait_until(lambda: [*path.glob(f"live/{job}-*")])
        yield heartbeat


def claimed(path, job):
    (claims := Claims(SaveFolder(path), job)).claim()
    return claims


def save(path, claims, serial=0):
    (folder := SaveFolder(path)).create(name := f"{claims.start}.{serial}-step-1-1")
    folder.commit(Record(name, 0, ("train.py",), "", folder.sync(name), ""))
    return name


def leave_heartbeat(path, namespace, pid):
    (path / "live").mkdir()
    (path / "live" / f"{A}-01234567").write_bytes(codec.encode(Beat("job-a", "host", namespace, pid)))


def test_a_second_job_is_refused_while_the_first_one_runs_and_restarts(tmp_path):
    with running(tmp_path, A), running(tmp_path, B):
        claimed(tmp_path, A)
        with pytest.raises(Taken, match="in use by the running job job-a on"):
            claimed(tmp_path, B)
        assert claimed(tmp_path, A).own == {1, 2}
    assert claimed(tmp_path, B).own == {3}


def test_of_jobs_that_start_together_exactly_one_gets_the_folder(tmp_path):
    jobs = [digit * 16 for digit in "012345"]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(jobs)) as pool:
        for job in jobs:
            stack.enter_context(running(tmp_path, job))
        attempts = [pool.submit(claimed, tmp_path, job) for job in jobs]
        assert sorted(type(one.exception()).__name__ for one in attempts) == ["NoneType", *["Taken"] * 5]


def test_a_job_waits_for_the_last_save_of_one_that_is_ending(tmp_path, monkeypatch):
    with running(tmp_path, A) as heartbeat:
        first, heartbeat.is_ending, counts, names = claimed(tmp_path, A), True, set(), []
        wait_until(lambda: b'"is_ending":true' in next(tmp_path.glob("live/*")).read_bytes())

        def end_after_some_beats(folder, job, read=heartbeats._read):
            beats = read(folder, job)
            counts.update(beat.count for beat in beats.values() if beat)
            if len(counts) >= 3 and not names:
                names.append(save(tmp_path, first))
                heartbeat.close()
            return beats

        monkeypatch.setattr(heartbeats, "_read", end_after_some_beats)
        assert claimed(tmp_path, B).accepts(names[0])


def test_a_job_that_was_killed_on_this_host_does_not_delay_its_resume(tmp_path):
    claimed(tmp_path, A)
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as process:
        process.wait()
    leave_heartbeat(tmp_path, pid_namespace(), process.pid)
    assert claimed(tmp_path, B).start == 2
    assert not [*tmp_path.glob("live/*")]


def test_a_silent_job_is_replaced_and_neither_job_loads_what_the_other_saves_afterwards(tmp_path, monkeypatch):
    monkeypatch.setattr(heartbeats, "SILENCE_S", 0.05)
    paused = claimed(tmp_path, A)
    inherited = save(tmp_path, paused)
    leave_heartbeat(tmp_path, "elsewhere", 1)
    claimed(tmp_path, B)
    with pytest.raises(Taken, match="taken over"):
        paused.check()
    late = save(tmp_path, paused, 1)  # it had passed the check before its pause
    restarted = claimed(tmp_path, B)
    own = save(tmp_path, restarted)
    assert [*map(restarted.accepts, (inherited, late, own))] == [True, False, True]
    with pytest.raises(Taken, match=f"has the save {own} of a job that began after"):
        claimed(tmp_path, A)
