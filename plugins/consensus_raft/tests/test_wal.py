"""Tests that the write-ahead log keeps synced records through any crash, and refuses damaged records."""

import errno
import os
import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from orch_consensus_raft import wal
from orch_consensus_raft.events import Persist
from orch_consensus_raft.messages import (
    EMPTY_SNAPSHOT,
    LEGACY_DISK,
    Configuration,
    DiskId,
    Entry,
    HardState,
    PersistentState,
    Snapshot,
)
from orch_consensus_raft.wal import WriteAheadLog
from orch_core.contracts.consensus import Committed
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import CoordinatorId, Term
from tests.support.small_disk import fill, make_room, small_disk
from tests.support.synced_files import record_syncs

ME = CoordinatorId("c0")


def persist(first: int, *documents: bytes, term: int = 1, commit: int = 0, snapshot: Snapshot | None = None) -> Persist:
    entries = tuple(Entry(Term(term), document) for document in documents)
    return Persist(first, True, HardState(Term(term), ME, commit), snapshot, first, entries, ())


def opened(folder: Path) -> tuple[WriteAheadLog, PersistentState]:
    log = WriteAheadLog(folder, ME)
    return log, log.open()


def reopened(log: WriteAheadLog, folder: Path) -> PersistentState:
    log.close()
    log, saved = opened(folder)
    log.close()
    return saved


def documents(saved: PersistentState) -> list[bytes | None]:
    return [entry.document for entry in saved.entries]


def written(folder: Path, *batches: Persist) -> bytes:
    """Write one record per batch to a new log, and return the file's bytes."""
    log, saved = opened(folder)
    for batch in batches:
        log.write([batch], saved)
    log.close()
    return (folder / "raft.log").read_bytes()


def test_a_new_folder_has_an_empty_state_and_a_new_disk_id(tmp_path: Path) -> None:
    log, saved = opened(tmp_path / "deep" / "folder")
    assert saved == PersistentState(disk=saved.disk)
    another, fresh_state = opened(tmp_path / "another")
    another.close()
    assert saved.disk not in (LEGACY_DISK, fresh_state.disk)
    assert reopened(log, tmp_path / "deep" / "folder") == saved


def test_what_was_written_is_read(tmp_path: Path) -> None:
    log, saved = opened(tmp_path)
    log.write([persist(1, b"a", b"b"), persist(3, b"c", term=2)], saved)
    log.write([persist(2, b"B", term=3, commit=1)], saved)
    assert reopened(log, tmp_path) == PersistentState(
        HardState(Term(3), ME, 1), EMPTY_SNAPSHOT, (Entry(Term(1), b"a"), Entry(Term(3), b"B")), saved.disk
    )


def test_an_entry_without_a_document_is_not_an_empty_document(tmp_path: Path) -> None:
    log, saved = opened(tmp_path)
    entries = (Entry(Term(1), None), Entry(Term(1), b""))
    log.write([Persist(1, True, HardState(Term(1)), None, 1, entries, ())], saved)
    assert reopened(log, tmp_path).entries == entries


def test_configurations_are_read_again(tmp_path: Path) -> None:
    log, saved = opened(tmp_path)
    one = Configuration({ME: saved.disk, CoordinatorId("c1"): DiskId("")}, group=2**64 - 1)
    other = Configuration({ME: saved.disk}, frozenset({CoordinatorId("c2")}), {ME: "n0:1", CoordinatorId("c2"): "n2:1"})
    entry, snapshot = Entry(Term(2), None, other), Snapshot(4, Term(2), None, one)
    log.write([Persist(1, True, HardState(Term(2)), snapshot, 5, (entry,), ())], saved)
    found = reopened(log, tmp_path)
    assert (found.snapshot, found.entries) == (snapshot, (entry,))


# Format 1, which has no disk ids: a log with two records, and a log that is still in term 0.
WITHOUT_DISK_IDS = """
    f052616674017a0a000000000000001c707d8d0ccc92101e7b22666f726d6174223a20312c20226f776e6572223a20226330227df0526166
    74017a0a000000000000003445c825f6ffd24ac5000000000000000000000000000000000000010000000000000000000000000000000000
    00000000000000010000000000000000f052616674017a0a00000000000000438ba9c1698724658100000000000000030000000000000000
    00026331000000000000000001000000000000000200000000000000030000000000000000000000000301000000046b657074f052616674
    017a0a000000000000006bbe1c6993a868adb000000000000000040000000000000002000263300100000000000000020000000000000003
    0100000000000000020000000000000003000000046b65707400000000000000030000000000000002000000000000000400000000000000
    00000000000401000000036e6577
"""
WITHOUT_A_TERM = """
    f052616674017a0a000000000000001c707d8d0ccc92101e7b22666f726d6174223a20312c20226f776e6572223a20226330227df0526166
    74017a0a000000000000003445c825f6ffd24ac5000000000000000000000000000000000000010000000000000000000000000000000000
    00000000000000010000000000000000
"""
# Format 2, from before membership changes: a configuration in the snapshot, and one in an entry.
WITHOUT_LEARNERS = """
    f052616674017a0a000000000000002abfc71895088f62227b22666f726d6174223a20322c20226f776e6572223a20226330222c20226469
    736b223a20226430227df052616674017a0a0000000000000077aa1d35dc3d8c46bb00000000000000020000000000000000000001000000
    0000000004000000000000000202000000187b226330223a20226430222c20226331223a20226431227d0000000000000005000000000000
    00010000000000000002020000001a000000167b226330223a20226430222c20226331223a2022227d
"""


def test_a_log_from_before_membership_changes_opens_with_its_voters(tmp_path: Path) -> None:
    (tmp_path / "raft.log").write_bytes(bytes.fromhex(WITHOUT_LEARNERS))
    log, saved = opened(tmp_path)
    assert saved.disk == "d0"
    assert saved.snapshot == Snapshot(4, Term(2), None, Configuration({"c0": "d0", "c1": "d1"}))
    assert saved.entries == (Entry(Term(2), None, Configuration({"c0": "d0", "c1": ""})),)
    assert reopened(log, tmp_path) == saved


def test_a_log_from_before_disk_ids_opens_with_its_whole_state(tmp_path: Path) -> None:
    (tmp_path / "raft.log").write_bytes(bytes.fromhex(WITHOUT_DISK_IDS))
    log, saved = opened(tmp_path)
    assert saved == PersistentState(
        HardState(Term(4), ME, 2),
        Snapshot(2, Term(3), Committed(b"kept", Term(3), 2)),
        (Entry(Term(4), None), Entry(Term(4), b"new")),
        LEGACY_DISK,
    )
    assert reopened(log, tmp_path) == saved


def test_a_log_from_before_disk_ids_gets_an_id_if_it_is_still_in_term_zero(tmp_path: Path) -> None:
    (tmp_path / "raft.log").write_bytes(bytes.fromhex(WITHOUT_A_TERM))
    log, saved = opened(tmp_path)
    assert saved == PersistentState(disk=saved.disk)
    assert saved.disk != LEGACY_DISK
    assert reopened(log, tmp_path) == saved


def test_a_snapshot_replaces_the_earlier_entries(tmp_path: Path) -> None:
    log, saved = opened(tmp_path)
    snapshot = Snapshot(7, Term(2), Committed(b"whole", Term(2), 6))
    log.write([persist(1, b"a", b"b")], saved)
    log.write([persist(8, b"next", term=2, snapshot=snapshot)], saved)
    found = reopened(log, tmp_path)
    assert (found.snapshot, documents(found)) == (snapshot, [b"next"])


def test_a_large_file_is_compacted_and_stays_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "REWRITE_BYTES", 10_000)
    log, _ = opened(tmp_path)
    for index in range(1, 200):
        newest = Snapshot(index, Term(1), Committed(b"%d" % index * 100, Term(1), index))
        log.write([persist(index, b"%d" % index * 100)], PersistentState(HardState(Term(1), ME, index), newest))
    assert log.path.stat().st_size < 12_000
    found = reopened(log, tmp_path)
    assert found.snapshot.index + len(found.entries) == 199


def test_a_log_that_is_deleted_while_open_is_rewritten_with_its_whole_state(tmp_path: Path) -> None:
    log, saved = opened(tmp_path / "folder")
    log.write([persist(1, b"a")], saved)
    shutil.rmtree(tmp_path / "folder")
    state = PersistentState(
        HardState(Term(1), ME, 1), entries=(Entry(Term(1), b"a"), Entry(Term(1), b"b")), disk=saved.disk
    )
    log.write([persist(2, b"b", commit=1)], state)
    with pytest.raises(ConfigurationError, match="another process"):
        opened(tmp_path / "folder")
    assert reopened(log, tmp_path / "folder") == state


def test_a_deleted_log_that_another_process_has_recreated_is_not_overwritten(tmp_path: Path) -> None:
    log, saved = opened(tmp_path / "folder")
    shutil.rmtree(tmp_path / "folder")
    other, fresh_state = opened(tmp_path / "folder")
    with pytest.raises(OSError, match="another process"):
        log.write([persist(1, b"a")], saved)
    log.close()
    assert reopened(other, tmp_path / "folder") == fresh_state


# ---- damage ----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("no_syncs")
def test_a_tail_torn_at_any_byte_is_cut_off(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    whole = written(tmp_path, persist(1, b"first"), persist(2, b"second"))
    before = len(written(tmp_path / "shorter", persist(1, b"first")))
    for size in range(before, len(whole)):
        (tmp_path / "raft.log").write_bytes(whole[:size])
        log, saved = opened(tmp_path)
        assert documents(saved) == [b"first"]
        log.write([persist(2, b"again")], saved)
        assert documents(reopened(log, tmp_path)) == [b"first", b"again"]
    assert "torn tail" in caplog.text


def test_a_tail_of_zeros_is_cut_off(tmp_path: Path) -> None:
    """Some file systems give a file its new length before its new content."""
    whole = written(tmp_path, persist(1, b"first"))
    (tmp_path / "raft.log").write_bytes(whole + bytes(4096))
    log, saved = opened(tmp_path)
    assert documents(saved) == [b"first"]
    log.close()


@pytest.fixture
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable syncs, for tests that open hundreds of files and simulate no power failure."""
    monkeypatch.setattr(wal.os, "fsync", lambda _: None)
    monkeypatch.setattr(wal.os, "fdatasync", lambda _: None)


@pytest.mark.usefixtures("no_syncs")
def test_every_flipped_bit_before_the_last_record_is_refused_naming_the_file(tmp_path: Path) -> None:
    whole = written(tmp_path, persist(1, b"first"), persist(2, b"second"))
    intact_bytes = len(written(tmp_path / "shorter", persist(1, b"first")))
    for at in range(intact_bytes):
        damaged = bytearray(whole)
        damaged[at] ^= 1 << at % 8
        (tmp_path / "raft.log").write_bytes(damaged)
        with pytest.raises(ConfigurationError, match=r"raft\.log .*corrupt"):
            opened(tmp_path)
        assert (tmp_path / "raft.log").read_bytes() == damaged, "a refused file is left as it is"


@pytest.mark.usefixtures("no_syncs")
def test_a_flipped_bit_in_the_last_record_never_gives_another_document(tmp_path: Path) -> None:
    whole = written(tmp_path, persist(1, b"first"), persist(2, b"second"))
    intact_bytes = len(written(tmp_path / "shorter", persist(1, b"first")))
    for at in range(intact_bytes, len(whole)):
        damaged = bytearray(whole)
        damaged[at] ^= 1 << at % 8
        (tmp_path / "raft.log").write_bytes(damaged)
        log, saved = opened(tmp_path)
        assert documents(saved) == [b"first"]
        log.close()


def test_an_empty_file_is_refused(tmp_path: Path) -> None:
    """A crash cannot leave an empty log, because the file gets its name only after its first records are written."""
    (tmp_path / "raft.log").write_bytes(b"")
    with pytest.raises(ConfigurationError, match="corrupt"):
        opened(tmp_path)


def test_the_log_of_another_replica_is_refused(tmp_path: Path) -> None:
    written(tmp_path, persist(1, b"mine"))
    with pytest.raises(ConfigurationError, match="belongs to replica c0, not to c1"):
        WriteAheadLog(tmp_path, CoordinatorId("c1")).open()


def test_a_log_that_another_process_has_open_is_refused(tmp_path: Path) -> None:
    log, _ = opened(tmp_path)
    with pytest.raises(ConfigurationError, match="another process"):
        WriteAheadLog(tmp_path, ME).open()
    log.close()
    opened(tmp_path)[0].close()


def test_a_folder_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigurationError, match="cannot use its log"):
        opened(tmp_path / "file")


# ---- crashes and full disks ------------------------------------------------------------------------------------------


class Crashed(BaseException):
    """A simulated crash between two lines of code."""


def crash_before_line(number: int, act: Callable[[], Any]) -> bool:
    """Run `act`, crash it before the `number`-th line that it executes in wal.py, and return whether it crashed."""
    seen = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal seen
        if frame.f_code.co_filename != wal.__file__:
            return None
        if event == "line":
            seen += 1
            if seen == number:
                raise Crashed
        return trace

    def crashes() -> bool:
        sys.settrace(trace)
        try:
            act()
        except Crashed:
            return True
        return False

    # A crash inside a handler can leave its exception in the thread's `sys.exc_info()` for good.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(crashes).result()


@pytest.mark.slow
@pytest.mark.usefixtures("no_syncs")
@pytest.mark.parametrize("rewrite", [False, True], ids=["append", "rewrite"])
def test_a_crash_between_any_two_lines_leaves_the_state_before_or_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rewrite: bool
) -> None:
    if rewrite:
        monkeypatch.setattr(wal, "REWRITE_BYTES", 0)
        monkeypatch.setattr(wal, "REWRITE_FACTOR", 0)
    after = PersistentState(HardState(Term(1), ME, 0), EMPTY_SNAPSHOT, (Entry(Term(1), b"old"), Entry(Term(1), b"new")))
    number, outcomes = 0, set()
    while True:
        number += 1
        folder = tmp_path / str(number)
        log, saved = opened(folder)
        log.write([persist(1, b"old")], PersistentState(HardState(Term(1), ME, 0), EMPTY_SNAPSHOT, after.entries[:1]))

        def write(log: WriteAheadLog = log) -> None:
            log.write([persist(2, b"new")], after)

        crashed = crash_before_line(number, write)
        found = reopened(log, folder)
        assert documents(found) in ([b"old"], [b"old", b"new"])
        outcomes.add(len(found.entries))
        if not crashed:
            break
    assert number > 10
    assert outcomes == {1, 2}
    assert documents(found) == [b"old", b"new"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_syncs")
def test_a_crash_between_any_two_lines_of_opening_loses_nothing(tmp_path: Path) -> None:
    number = 0
    whole = written(tmp_path, persist(1, b"kept"))
    while True:
        number += 1
        (tmp_path / "raft.log").write_bytes(whole + b"torn")
        log = WriteAheadLog(tmp_path, ME)
        crashed = crash_before_line(number, log.open)
        assert documents(reopened(log, tmp_path)) == [b"kept"]
        if not crashed:
            break
    assert number > 10


def test_the_log_refuses_writes_after_a_failed_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, saved = opened(tmp_path)

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", full)
        with pytest.raises(OSError, match="No space left"):
            log.write([persist(1, b"a")], saved)
    with pytest.raises(OSError, match="earlier write failed"):
        log.write([persist(1, b"a")], saved)
    log.close()


def test_the_folder_of_a_new_log_survives_a_power_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced_size = record_syncs(monkeypatch)
    log, _ = opened(tmp_path / "new")
    log.close()
    assert None not in map(synced_size, (log.path, log.path.parent, tmp_path))


def test_zlib_stands_in_where_google_crc32c_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google_crc32c", None)
    monkeypatch.setattr(wal, "CRC32C", wal._find_crc32c())
    assert written(tmp_path, persist(1, b"kept")).startswith(wal.ZLIB.magic)
    log, saved = opened(tmp_path)
    assert documents(saved) == [b"kept"]
    log.close()


@pytest.mark.skipif(wal.CRC32C is None, reason="google-crc32c is not installed")
def test_a_log_stays_readable_when_google_crc32c_is_installed_and_reports_its_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as without:
        without.setattr(wal, "CRC32C", None)
        written(tmp_path, persist(1, b"kept"))
    log, saved = opened(tmp_path)
    assert documents(saved) == [b"kept"]
    log.close()
    monkeypatch.setattr(wal, "CRC32C", None)
    with pytest.raises(ConfigurationError, match="install it again"):
        opened(tmp_path)


def commit(log: WriteAheadLog, index: int, size: int = 60_000) -> PersistentState:
    """Write entry `index` with the previous entry committed, and return the resulting state."""
    before, document = (b"%06d" % number * (size // 6) for number in (index - 1, index))
    snapshot = Snapshot(index - 1, Term(1), Committed(before, Term(1), index - 1)) if index > 1 else EMPTY_SNAPSHOT
    state = PersistentState(HardState(Term(1), ME, index - 1), snapshot, (Entry(Term(1), document),))
    log.write([persist(index, document, commit=index - 1)], state)
    return state


def killed(log: WriteAheadLog, folder: Path) -> tuple[WriteAheadLog, PersistentState]:
    """Open the log again as after SIGKILL, which closes its descriptors and does nothing else."""
    log._broken = True
    log.close()
    return opened(folder)


@pytest.mark.usefixtures("no_syncs")
def test_restarts_do_not_let_the_file_grow(tmp_path: Path) -> None:
    log, _ = opened(tmp_path)
    for index in range(1, 200):
        commit(log, index)
        assert log.path.stat().st_size <= wal.REWRITE_BYTES
        if index % 30 == 0:
            log, _ = killed(log, tmp_path)
    log.close()
    assert sorted(os.listdir(tmp_path)) == ["raft.lock", "raft.log"]


def test_a_log_on_a_full_disk_accepts_writes_and_survives_kills(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk") as disk:
        log, _ = opened(disk)
        for index in range(1, 120):
            if is_full := 20 <= index < 70:
                fill(disk)
            elif index == 70:
                make_room(disk)
            state = commit(log, index)
            if is_full:
                fill(disk)  # use up the space that the log has freed
            if index % 10 == 0:
                log, saved = killed(log, disk)
                assert (saved.snapshot.index + len(saved.entries), saved.entries[-1]) == (index, state.entries[-1])
            assert log.path.stat().st_nlink == 2 or not is_full
        assert log.path.stat().st_nlink == 1
        log.close()


def test_a_state_that_fits_into_no_reserve_is_refused_and_the_log_stays_whole(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk") as disk:
        log, _ = opened(disk)
        fill(disk)
        state = commit(log, 1)
        fill(disk)
        with pytest.raises(OSError, match="No space left"):
            commit(log, 2, size=2 * wal.RESERVE_BYTES)
        log, saved = killed(log, disk)
        log.close()
        assert saved.entries == state.entries


def test_a_crash_between_any_two_lines_on_a_full_disk_leaves_the_state_before_or_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal, "RESERVE_BYTES", 16_384)
    monkeypatch.setattr(wal, "RESERVE_FACTOR", 0)
    number, outcomes, crashed = 0, set(), True
    with small_disk(tmp_path / "disk", "128k") as disk:
        while crashed:
            number += 1
            log, _ = opened(disk / "log")
            for index in (1, 2):  # they fill the first reserve
                fill(disk)
                commit(log, index, 6000)
            fill(disk)
            before = open_descriptors()
            crashed = crash_before_line(number, lambda log=log: commit(log, 3, 6000))
            for leaked in open_descriptors() - before - {log._file}:
                os.close(leaked)
            fill(disk)
            log, saved = killed(log, disk / "log")
            outcomes.add(newest := saved.snapshot.index + len(saved.entries))
            assert documents(saved)[-1] == b"%06d" % newest * 1000
            log.close()
            shutil.rmtree(disk / "log")
            make_room(disk)
    assert (outcomes, newest) == ({2, 3}, 3)


def open_descriptors() -> set[int]:
    return {int(path.name) for path in list(Path("/proc/self/fd").iterdir()) if "raft." in os.path.realpath(path)}
