"""Tests of the excerpts of workers' logs."""

import pytest

from orch_dashboard_panel import worker_output
from orch_dashboard_panel.worker_output import LINE_LIMIT, LINES_LIMIT, LOGS_LIMIT, Excerpt, read_excerpts


@pytest.fixture
def logs(tmp_path):
    (folder := tmp_path / "job" / "logs").mkdir(parents=True)
    return folder


def test_colors_progress_bars_and_invalid_bytes_become_plain_lines(logs):
    (logs / "w0.1.out").write_bytes(b"\x1b[31mred\x1b[0m\r\n10%\r100%\n\xff\x00last words")
    assert read_excerpts(logs.parent, "", "") == [Excerpt("w0.1", ["red", "100%", "\ufffdlast words"], True)]


def test_a_search_is_plain_text_and_reaches_further_back_than_the_last_lines(logs):
    (logs / "w0.1.out").write_text(f"{'a' * 5000} Needle.* {'b' * 5000}\n" + "needles\n" * worker_output.TAIL_BYTES)
    [tail], [found] = (read_excerpts(logs.parent, "w0.1", text) for text in ("", "needle.*"))
    assert (tail.lines, tail.is_complete) == (["needles"] * LINES_LIMIT, False)
    [line] = found.lines
    assert found.is_complete and "Needle.*" in line and len(line) == LINE_LIMIT + 2


def test_many_logs_share_the_limit_and_empty_ones_are_left_out_first(logs):
    for number in range(4 * LOGS_LIMIT):
        (logs / f"w{number}.1.out").write_text("line\n" * 1000 * (number < 2 * LOGS_LIMIT))
    assert [len(one.lines) for one in read_excerpts(logs.parent, "", "")] == [LINES_LIMIT // LOGS_LIMIT] * LOGS_LIMIT


@pytest.mark.parametrize("name", ["../secret", "nursery", "*"])
def test_only_workers_logs_can_be_read(logs, name):
    (logs / f"{name}.out").write_text("private")
    assert read_excerpts(logs.parent, name, "") == read_excerpts(logs.parent, "", "") == []
