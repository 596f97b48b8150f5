"""The small disk of `orch demo night`: it is full to the last byte, and what was on it outlives it."""

import errno
import subprocess
import sys
from pathlib import Path

import pytest

from orch_demo import fillable_disk
from orch_demo.fillable_disk import SmallDisk
from orch_testing.polling import wait_until


@pytest.mark.skipif(fillable_disk.why_not() is not None, reason=str(fillable_disk.why_not()))
def test_it_is_really_full_until_somebody_tidies_up(tmp_path: Path):
    place = tmp_path / "disk"
    with SmallDisk(place, 2**20) as small:
        (place / "mine").write_text("kept")
        small.fill()
        with pytest.raises(OSError) as refused:
            (place / "more").write_bytes(b"1" * 4096)
        assert refused.value.errno == errno.ENOSPC
        small.tidy()
        (place / "more").write_text("fits")
        assert place.is_mount()
    assert not place.is_mount()
    assert {one.name: one.read_text() for one in place.iterdir()} == {"mine": "kept", "more": "fits"}


@pytest.mark.skipif(fillable_disk.why_not() is not None, reason=str(fillable_disk.why_not()))
def test_it_ends_with_who_has_made_it_even_if_that_is_killed(tmp_path: Path):
    place = tmp_path / "disk"
    program = (
        "import os, sys; from pathlib import Path; from orch_demo.fillable_disk import SmallDisk\n"
        "with SmallDisk(Path(sys.argv[1]), 2**20): os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", program, str(place)], check=False).returncode == -9
    wait_until(lambda: not place.is_mount(), timeout_s=30)


def test_without_root_it_says_so(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert fillable_disk.why_not() == "only root can make a small disk"
