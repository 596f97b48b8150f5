"""The choice of what a partial copy holds."""

from orch_check.sandbox import partial_copy
from orch_check.sandbox.partial_copy import Part


def test_a_data_set_leaves_room_for_the_output_folder_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr(partial_copy, "MOST_ENTRIES", 50)
    for folder, count in {"huge": 51, "data": 50, "runs/first": 1, "environment": 1}.items():
        (tmp_path / folder).mkdir(parents=True)
        for number in range(count):
            (tmp_path / folder / str(number)).touch()
    selected = partial_copy.select(tmp_path, 50, [tmp_path / "environment"])
    parts = {str(path.relative_to(tmp_path)): part for path, part in selected}
    assert [parts[name] for name in ("huge", "environment", "runs/first/0")] == [Part.ORIGINAL] * 2 + [Part.COPY]
    assert sum(name.startswith("data/") for name in parts) == 50
    assert [*parts.values()].count(Part.COPY) == 11
