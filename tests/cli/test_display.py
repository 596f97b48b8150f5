import os
import pty
import threading
import time
from copy import replace
from types import SimpleNamespace

import pytest

from orch_core.contracts.cluster_state import (
    Cause,
    ClusterState,
    Event,
    Failure,
    Finished,
    Recovery,
    Stuck,
    Training,
    View,
    ViewMember,
)
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.agent.report.display_interface import JobSnapshot
from orch_runtime.frontend.output import display
from orch_runtime.frontend.output.display import Display, StatusFormatter, failure_text, summary_text
from orch_runtime.messages.status import Progress, WorkerProgress
from orch_runtime.protocol.agent.worker_restarts import Process
from orch_runtime.protocol.job_summary import summarize
from orch_runtime.protocol.leader.event_recorder import recovery_event
from tests.support.small_disk import fill, make_room, small_disk

SPEC = JobSpec(name="job", workers=2)
VIEW = View(1, (ViewMember("w0.1", ""), ViewMember("w1.1", "")), Cause.START, "all are ready", 0, 0.5)
RECOVERY = Recovery(2, 7, Cause.DEATH, 12.0, 3.0, 10.0, 20.0, 45.2)
DOCUMENT = ClusterState(
    job=SPEC,
    started_at=1.0,
    status=JobStatus.RUNNING,
    views=(VIEW,),
    recoveries=(RECOVERY,),
    events=(
        Event(1.0, "view", "view 1: w0.1, w1.1 (all are\x1b[2J ready)"),
        Event(1.1, "formed", "view 1 is formed"),
        recovery_event(RECOVERY, 1.2),
    ),
    events_total=3,
)
PROGRESS = Progress(step=12, means={"loss": 0.34567, "odd": None}, samples_per_s=1234.5, training=Training(2, 240, 24))


def snapshot(**more):
    values = {
        "spec": SPEC,
        "started_at": 1.0,
        "cluster_state": DOCUMENT,
        "progress": PROGRESS,
        "term": 1,
        "leader": "c1",
        "processes": (Process("w0.1", 10, 0.0), Process("w1.1", 11, 0.0)),
        "stopping": False,
    }
    return JobSnapshot(**{**values, **more})


class Streams:
    """Two pipes that replace stdout and stderr, with everything that has been read from them."""

    def __init__(self, encoding="utf-8"):
        self.text = {"out": b"", "own": b""}
        self.threads = []
        self.files = {}
        for name in self.text:
            read, write = os.pipe()
            self.files[name] = os.fdopen(write, "w", encoding=encoding)
            self.threads.append(threading.Thread(target=self._read, args=(name, read)))
            self.threads[-1].start()

    def _read(self, name, read):
        while data := os.read(read, 65536):
            self.text[name] += data
        os.close(read)

    def end(self):
        for file in self.files.values():
            file.close()
        for thread in self.threads:
            thread.join()
        return self.text["out"].decode(), self.text["own"].decode()


@pytest.fixture
def streams():
    one = Streams()
    yield one
    one.end()


def test_worker_output_goes_to_stdout_with_a_worker_prefix_and_orchs_messages_go_to_stderr(streams, tmp_path):
    shown = Display(tmp_path, streams.files["out"], streams.files["own"])
    shown.start()
    shown.output("w0.1", "one\ntwo\n")
    shown.output("w1.3", "größe ✓\n")
    shown.announce("a sentence")
    shown.show(snapshot())
    shown.close("LAST WORDS\n")
    out, own = streams.end()
    assert out == "w0 | one\nw0 | two\nw1.3 | größe ✓\n"
    assert "orch: a sentence\n" in own
    assert "orch: view 1: w0.1, w1.1 (all are ready)\n" in own
    assert "orch: recovered in 45 ms at step 7, view 2 (detect 12, agree 3, reform 10, redo 20 ms)\n" in own
    assert own.endswith("LAST WORDS\n")
    assert "\x1b" not in own
    assert "\r" not in own


def test_non_ascii_output_is_printed_as_backslash_escapes_on_an_ascii_terminal(tmp_path):
    streams = Streams("ascii")
    shown = Display(tmp_path, streams.files["out"], streams.files["own"])
    shown.start()
    shown.output("w0.1", "größe ✓\n")
    shown.close()
    assert streams.end()[0] == "w0 | gr\\xf6\\xdfe \\u2713\n"


def test_large_output_within_the_buffer_limit_is_shown_in_full(streams, tmp_path):
    shown = Display(tmp_path, streams.files["out"], streams.files["own"])
    shown.start()
    for _ in range(200):
        shown.output("w0.1", "a line of forty characters, more or less\n" * 1000)
    shown.output("w0.1", "AFTER THE FLOOD\n")
    shown.close()
    out, own = streams.end()
    assert out.count("\n") == 200_001
    assert out.endswith("AFTER THE FLOOD\n")
    assert own == ""


@pytest.mark.clock
def test_a_blocked_terminal_does_not_block_the_caller_and_dropped_lines_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(display, "OUTPUT_LIMIT", 100_000)
    monkeypatch.setattr(display, "BLOCKED_S", 0.2)
    read, write = os.pipe()
    streams = Streams()
    with os.fdopen(write, "w") as file:
        shown = Display(tmp_path, file, streams.files["own"])
        shown.start()
        began = time.monotonic()
        for number in range(2000):
            shown.output("w0.1", f"{number} " + "x" * 1000 + "\n")
            shown.show(snapshot())
        shown.close("LAST WORDS\n")
        assert time.monotonic() - began < 10
        threading.Thread(target=lambda: [None for _ in iter(lambda: os.read(read, 65536), b"")], daemon=True).start()
        shown._thread.join(10)
        assert not shown._thread.is_alive()
    own = streams.end()[1]
    assert "lines of w0.1 were left out here; the whole output is in" in own
    assert str(tmp_path / "logs" / "w0.1.out") in own


def test_the_display_raises_no_error_when_its_output_pipe_is_closed(streams, tmp_path):
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "w") as file:
        shown = Display(tmp_path, file, streams.files["own"])
        shown.start()
        shown.output("w0.1", "x\n")
        shown.close("LAST WORDS\n")
    assert streams.end()[1] == "LAST WORDS\n"


def test_the_status_line_fits_the_terminal_and_is_erased_before_other_output(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "20")
    master, slave = pty.openpty()
    with os.fdopen(slave, "w") as file:
        shown = Display(tmp_path, file, file)
        shown.start()
        shown.show(snapshot())
        seen = b""
        while b"step 12/20" not in seen:
            seen += os.read(master, 65536)
        shown.output("w0.1", "a line\n")
        while b"w0 | a line" not in seen:
            seen += os.read(master, 65536)
        shown.close("LAST WORDS\n")
        while b"LAST WORDS" not in seen:
            seen += os.read(master, 65536)
    os.close(master)
    assert b"\r\x1b[2Kw0 | a line\r\n" in seen
    assert b"\r\x1b[2KLAST WORDS" in seen
    live = [part.split(b"\x1b[0m")[0] for part in seen.split(b"\x1b[2m")[1:]]
    assert all(len(line) < 20 for line in live)


def test_the_display_omits_events_older_than_its_given_start_time():
    assert len(StatusFormatter().new_messages(snapshot())) == 2
    story = StatusFormatter(since=2.0)
    assert story.new_messages(snapshot()) == []
    events = (*DOCUMENT.events, Event(3.0, "died", "w1.1 died"), recovery_event(RECOVERY, 3.1))
    newer = replace(DOCUMENT, events=events, events_total=5)
    assert [line.split()[0] for line in story.new_messages(snapshot(cluster_state=newer))] == ["w1.1", "recovered"]


def test_the_status_line_shows_what_the_job_waits_for_and_for_how_long():
    story = StatusFormatter()
    workers = (
        WorkerProgress("w0.1", 10, "h", "member", (0, 1), 12),
        WorkerProgress("w1.1", 11, "h", "starting", (), None, "building the model\n"),
    )
    shown = snapshot(progress=Progress(step=12, workers=workers))
    story.line(shown, 100.0)
    assert story.line(shown, 112.0) == (
        "step 12  no step for 12 s  2 workers  view 1  leader c1  w1: building the model, 12 s"
    )


def test_a_status_line_that_is_too_wide_drops_cluster_details_before_training_metrics():
    whole = "step 12/20  loss 0.3457  odd not finite  1,234 samples/s  2 workers  view 1  leader c1"
    lines = [StatusFormatter().line(snapshot(), 0.0, width) for width in range(len(whole), 0, -1)]
    assert lines[0] == whole
    assert "leader" not in lines[1] and "view 1" in lines[1]
    shorter = {
        "step 12/20  loss 0.3457  odd not finite  1,234 samples/s  2 workers",
        "step 12/20  loss 0.3457  odd not finite  1,234 samples/s",
        "step 12/20  loss 0.3457  odd not finite",
        "step 12/20  loss 0.3457",
        "step 12/20",
    }
    assert shorter <= set(lines)
    assert all(len(line) <= width for line, width in zip(lines, range(len(whole), 0, -1), strict=True))


def test_the_status_line_shows_evaluation_results_and_the_remaining_time():
    told = replace(PROGRESS, steps_per_s=0.1, evaluated={"loss": 0.25}, evaluated_at=10)
    line = StatusFormatter().line(snapshot(progress=told), 0.0)
    assert "loss 0.3457  odd not finite  evaluated loss 0.25  1,234 samples/s  80 s left" in line


def test_before_the_first_view_the_status_line_shows_that_torch_is_being_imported():
    begun = snapshot(cluster_state=None, progress=None, processes=(), importing=True)
    assert StatusFormatter().line(begun, 0.0) == "workers are importing torch  leader c1"
    assert "import" not in StatusFormatter().line(snapshot(importing=True), 0.0)


def test_the_status_line_of_a_stalled_job_shows_the_hanging_worker_instead_of_the_speed():
    story = StatusFormatter()
    hangs = WorkerProgress("w0.1", 10, "h", "member", (0, 1), 12, "in shard 0 of step 12")
    shown = snapshot(progress=Progress(step=12, samples_per_s=2000.0, workers=(hangs,)))
    assert "2,000 samples/s" in story.line(shown, 100.0)
    still = story.line(shown, 110.0)
    assert "samples/s" not in still
    assert "no step for 10 s" in still
    assert "w0: in shard 0 of step 12, 10 s" in still
    shown = snapshot(progress=Progress(step=13, samples_per_s=2000.0, workers=(replace(hangs, doing=""),)))
    assert "2,000 samples/s" in story.line(shown, 111.0)


def test_a_display_that_was_suspended_reports_no_stall_until_it_could_have_heard_of_a_step(tmp_path, monkeypatch):
    clock = [100.0]
    monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=lambda: clock[0], time=lambda: 5.0))
    with (tmp_path / "terminal").open("w") as terminal:
        shown = Display(tmp_path, terminal, terminal)
        for clock[0] in (100.0, *range(117, 123)):
            shown._draw(snapshot())
    after_pause, later = (tmp_path / "terminal").read_text().splitlines()
    assert "as of 17 s ago" in after_pause
    assert "no step for 22 s" in later


def test_the_status_line_shows_where_a_stuck_worker_is():
    hangs = WorkerProgress("w0.1", 10, "h", "member", (0,), 12, doing="in shard 5 of step 12")
    story, told = StatusFormatter(), Progress(step=12, workers=(hangs,))
    stuck = Stuck("w0.1", 12, 5, 1.0, 10.0, frame="train.py:33 in loss")
    cluster_state = replace(snapshot().cluster_state, stuck=(stuck,))
    story.line(snapshot(progress=told), 100.0)
    line = story.line(snapshot(progress=told, cluster_state=cluster_state), 114.0)
    assert "w0: in shard 5 of step 12, 14 s: train.py:33 in loss" in line


def test_the_status_line_shows_a_missing_leader_and_frozen_workers():
    frozen = (Process("w0.1", 10, 0.0, stopped=True),)
    line = StatusFormatter().line(snapshot(leader=None, processes=frozen, stopping=True), 0.0)
    assert "no leader" in line
    assert "w0: frozen" in line
    assert line.startswith("ending")


def test_the_display_does_not_repeat_events_when_it_gets_the_same_cluster_state_twice():
    story = StatusFormatter()
    assert len(story.new_messages(snapshot())) == 2
    assert story.new_messages(snapshot()) == []


def test_a_failure_message_ends_with_the_step_shard_samples_and_log_path(tmp_path):
    (tmp_path / "w1.1.out").write_text("x")
    failure = Failure(
        "w1.1",
        "script",
        "ValueError: primary cause",
        "Traceback ...\n  File x\nValueError: primary cause\n",
        4,
        2,
        (5, 6),
    )
    text = failure_text(failure, tmp_path / "w1.1.out")
    assert text.splitlines()[-2:] == [
        "orch: w1.1, step 4, shard 2, samples 5, 6: ValueError: primary cause",
        f"orch: the output of w1.1 is in {tmp_path / 'w1.1.out'}",
    ]
    assert "Traceback ...\n  File x\n" in text


def test_a_configuration_error_is_a_sentence_with_only_the_scripts_line(tmp_path):
    failure = Failure("w1.1", "configuration", "12 samples over 5 shards", '  File "train.py", line 3', exit_code=2)
    text = failure_text(failure, tmp_path / "none")
    assert text == '\n  File "train.py", line 3\n\norch: w1.1: 12 samples over 5 shards\n'


@pytest.mark.parametrize("width", [20, 40, 110])
def test_the_summary_fits_any_width_and_is_ascii(tmp_path, width):
    finished = Finished(
        20, "d", "a" * 64, {"loss": 0.5, "bad": None}, Training(2, 239, 24), cursor=Cursor(12, 2, samples=480)
    )
    cluster_state = ClusterState(job=SPEC, started_at=1.0, views=(VIEW,), recoveries=(RECOVERY,), finished=finished)
    summary = summarize(SPEC, cluster_state, PROGRESS, JobStatus.FINISHED, 1.0, 11.0)
    assert summary.fill == 0
    assert summary.samples == 480
    text = summary_text(summary, tmp_path, width)
    assert text.isascii()
    assert all(len(line) <= width for line in text.splitlines())
    if width == 110:
        assert "job          job finished after 10.0 s" in text
        assert "1, in 45 ms (median), at most 45 ms" in text
        assert "loss 0.5, bad not finite" in text


def test_a_large_jump_in_view_numbers_does_not_inflate_the_view_count_in_the_summary(tmp_path):
    views = tuple(replace(VIEW, number=number) for number in (3, 4, 1059))
    cluster_state = ClusterState(job=SPEC, started_at=1.0, views=views)
    summary = summarize(SPEC, cluster_state, PROGRESS, JobStatus.STOPPED, 1.0, 11.0)
    assert "views       5, the last with" in summary_text(summary, tmp_path, 110)


def test_checkpoint_messages_are_limited_to_two_a_minute_unless_the_job_saves_every_n_steps():
    events = tuple(Event(float(at), "checkpoint", f"at {at}") for at in range(1, 70))
    cluster_state = replace(DOCUMENT, events=events, events_total=len(events), recoveries=())
    assert StatusFormatter().new_messages(snapshot(cluster_state=cluster_state)) == ["at 1", "at 31", "at 61"]
    by_steps = replace(cluster_state, job=replace(SPEC, checkpoint_every_steps=5))
    assert len(StatusFormatter().new_messages(snapshot(cluster_state=by_steps))) == len(events)


def test_the_display_prints_every_recovery_once_although_the_cluster_state_keeps_only_the_newest_events():
    formatter, printed = StatusFormatter(), []
    for newest in range(2, 12):
        kept = tuple(recovery_event(replace(RECOVERY, view=view), view) for view in range(2, newest + 1))[-3:]
        printed += formatter.new_messages(
            snapshot(cluster_state=replace(DOCUMENT, events=kept, events_total=newest - 1))
        )
    assert len(printed) == 10


def test_output_to_a_file_continues_on_a_new_line_when_the_disk_has_room_again(tmp_path):
    with small_disk(tmp_path / "disk", "64k") as disk, (disk / "out").open("a") as file:
        stream = display._Stream(file)
        stream.write("first\n")
        fill(disk)
        stream.write("x" * 100_000 + "\n")
        stream.write("lost\n")
        make_room(disk)
        stream.write("last\n")
        first, torn, last = (disk / "out").read_text().splitlines()
    assert (first, set(torn), last) == ("first", {"x"}, "last")


@pytest.mark.parametrize(("mode", "words"), [("", "1 replaced worker"), ("torchrun", "1 restart")])
def test_the_summary_says_restart_for_a_torchrun_job_and_replaced_worker_for_an_ordinary_job(tmp_path, mode, words):
    summary = summarize(SPEC, DOCUMENT, PROGRESS, JobStatus.STOPPED, 1.0, 11.0)
    assert f"with 2 workers, {words}\n" in summary_text(replace(summary, restarts=1, mode=mode), tmp_path, 110)
