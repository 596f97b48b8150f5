"""What a demo reads of its job while the job is still writing it."""

from pathlib import Path

from orch_demo.job import events_of


def test_an_event_that_is_half_written_is_left_out(tmp_path: Path):
    assert events_of(tmp_path, "scale") == []
    (tmp_path / "events.jsonl").write_text('{"kind": "scale", "at": 1}\n{"kind": "view", "at": 2}\n{"kind": "sca')
    assert events_of(tmp_path, "scale") == [{"kind": "scale", "at": 1}]
