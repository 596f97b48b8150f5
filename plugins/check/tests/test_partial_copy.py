"""The choice of what a partial copy holds."""

from orch_check.sandbox import directory_copy, partial_copy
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


def test_without_an_overlay_a_new_file_in_a_large_folder_does_not_reach_the_real_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(partial_copy, "MOST_ENTRIES", 5)
    real = tmp_path / "project" / "samples"
    real.mkdir(parents=True)
    for number in range(6):
        (real / str(number)).touch()
    directory_copy._copy(real.parent, tmp_path / "copy", tmp_path / "scratch")
    (tmp_path / "copy" / "samples" / "new").touch()
    assert len([*real.iterdir()]) == 6
    assert len([*(tmp_path / "copy" / "samples").iterdir()]) == 7
