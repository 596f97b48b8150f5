"""Persistent storage of the dashboard's telemetry in one SQLite file in the job folder.

Series are stored as compressed chunks, so there are hundreds of times fewer rows than metric samples. A restarted
dashboard, or one that opens a finished job, loads as much as its in-memory store can hold. When the file exceeds its
size limit, the oldest data of the finest resolution is deleted first. A SIGKILL loses only the data not yet written.
"""

import json
import logging
import sqlite3
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Final

import numpy as np
import orjson

from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.old_events import upgrade_event
from orch_dashboard_panel.series_buffers import RAW, TIERS, WINDOWS, Floats, Tier
from orch_dashboard_panel.store import (
    EVENTS_LIMIT,
    PHASES_LIMIT,
    SERIES_LIMIT,
    SPANS_LIMIT,
    Chunk,
    Event,
    Logged,
    Phase,
    Series,
    SeriesKey,
    Span,
    SpanKind,
    Store,
)

FILE = "dashboard.db"
VERSION = 1
SIZE_LIMIT = 512 * 1024 * 1024  # bytes
ROWS_LIMIT = 100_000
STEPS_PER_QUERY = 5_000  # rows read per query, during which writers are blocked
PRUNE_FRACTION = 0.1  # fraction of a table's time range to delete at once when the file is too large

_TABLES = """
create table if not exists series (
    id integer primary key, name text, part text, kind text, unit text, description text, labels text,
    unique (name, part, labels));
create table if not exists chunks (
    series integer, tier text, start real, finish real, rows blob, primary key (tier, start, series)) without rowid;
create table if not exists phases (start real, finish real, rows blob);
create table if not exists spans (start real, finish real, body text);
create table if not exists recovery_spans (start real, finish real, body text);
create table if not exists checkpoint_spans (start real, finish real, body text);
create table if not exists events (start real, finish real, body text);
create table if not exists steps (step integer primary key, start real, body text);
create table if not exists logged (name text primary key);
create table if not exists kept (kind text, id text, body text, primary key (kind, id));
create index if not exists phases_start on phases (start);
create index if not exists spans_start on spans (start);
create index if not exists events_start on events (start);
"""
_PRUNE_ORDER: Final = (  # (table, row filter), finest resolution first
    ("chunks", "tier = 'raw'"),
    ("phases", "true"),
    *(("chunks", f"tier = '{tier.name}'") for tier in WINDOWS),
    ("spans", "true"),
    ("events", "true"),
    ("steps", "true"),
    ("checkpoint_spans", "true"),
    ("recovery_spans", "true"),
)

logger = logging.getLogger(__name__)


class HistoryError(Exception):
    """The history database cannot be opened or has an unknown format."""


class TelemetryDatabase:
    """The SQLite database that stores a job's telemetry. Methods are thread-safe and block on disk I/O."""

    def __init__(self, path: Path, *, size_limit: int = SIZE_LIMIT, rows_limit: int = ROWS_LIMIT) -> None:
        """Open or create the database at `path`.

        Args:
            path: The SQLite file.
            size_limit: The number of bytes above which old data is deleted.
            rows_limit: The maximum number of spans of each kind, and also of events.

        Raises:
            HistoryError: The file cannot be opened or has another version.
        """
        self._path = path
        self._size_limit = size_limit
        self._rows_limit = rows_limit
        self._lock = threading.Lock()
        self._ids: dict[SeriesKey, int] = {}
        try:
            self._db = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
            with ExitStack() as on_error:
                on_error.callback(self._db.close)
                self._prepare()
                on_error.pop_all()
        except sqlite3.Error as error:
            raise HistoryError(f"cannot use {path} for the dashboard's history ({error}): move it away") from error

    def _prepare(self) -> None:
        self._db.execute("pragma journal_mode = wal")
        self._db.execute("pragma synchronous = normal")
        [version] = self._db.execute("pragma user_version").fetchone()
        if version not in (0, VERSION):
            raise sqlite3.DatabaseError(f"version {version}, this is {VERSION}")
        self._db.executescript(_TABLES)
        self._db.execute(f"pragma user_version = {VERSION}")

    def close(self) -> None:
        with self._lock:
            self._db.close()

    def reopen_read_only(self) -> None:
        """Open the closed database again without locks or a journal, so that another process can move the file."""
        with self._lock:
            uri = f"{self._path.absolute().as_uri()}?mode=ro&immutable=1"
            self._db = sqlite3.connect(uri, uri=True, check_same_thread=False, isolation_level=None)

    @property
    def size_bytes(self) -> int:
        """The size of the database pages in use. The file may be larger, because SQLite keeps free pages for reuse."""
        pages, free, size = (
            self._db.execute(f"pragma {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
        )
        return int((pages - free) * size)

    # ---- writing

    def write(
        self,
        chunks: Sequence[Chunk] = (),
        phases: Sequence[Phase] = (),
        spans: Iterable[Span] = (),
        events: Iterable[Event] = (),
    ) -> None:
        """Write telemetry in one transaction, then delete old data if the size limit is exceeded."""
        with self._lock:
            with self._transaction():
                chunk_rows = [
                    (self._id(p.series), p.tier.name, p.start_s, p.rows[0, -1], _packed(p.rows)) for p in chunks
                ]
                self._db.executemany("insert or replace into chunks values (?, ?, ?, ?, ?)", chunk_rows)
                if phases:
                    text = json.dumps([(p.start_s, p.end_s, p.step, p.worker, p.name) for p in phases])
                    row = (phases[0].start_s, phases[-1].start_s, zlib.compress(text.encode(), 1))
                    self._db.execute("insert into phases values (?, ?, ?)", row)
                for span in spans:
                    body = json.dumps(asdict(span))
                    self._db.execute(
                        f"insert into {span.kind.value} values (?, ?, ?)", (span.start_s, span.end_s, body)
                    )
                self._db.executemany(
                    "insert into events values (?, ?, ?)", [(e.at_s, e.at_s, json.dumps(asdict(e))) for e in events]
                )
                self._trim()
            self._prune()

    def write_logged(self, take: Callable[[], Sequence[Logged]]) -> None:
        """Save the values that the training script logged, one row per step. A repeated step replaces its earlier row.

        `take` removes the unsaved values from a buffer and returns them. It is called under the database lock, so any
        values that another thread removed earlier are also in the database when this method returns.
        """
        with self._lock:
            taken = take()
            with self._transaction():
                rows = [(one.step, one.at_s, orjson.dumps(one.values).decode()) for one in taken]
                self._db.executemany("insert or replace into steps values (?, ?, ?)", rows)
                names = dict.fromkeys(name for one in taken for name in one.values)
                self._db.executemany("insert or ignore into logged values (?)", [(name,) for name in names])

    def save_records(self, kind: str, bodies: Sequence[tuple[str, str]]) -> None:
        """Replace all stored records of `kind` (silences or alerts) with `bodies`, a list of (id, JSON) pairs."""
        with self._lock, self._transaction():
            self._db.execute("delete from kept where kind = ?", (kind,))
            self._db.executemany("insert into kept values (?, ?, ?)", [(kind, *body) for body in bodies])

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("begin")
        try:
            yield
        except BaseException:
            self._db.execute("rollback")
            self._ids.clear()  # the cache may hold ids of series that were rolled back
            raise
        self._db.execute("commit")

    def _id(self, series: Series) -> int:
        known = self._ids.get(series.key)
        if known is None:
            m = series.metric
            row = (m.name, series.part, m.kind.value, m.unit, m.description, json.dumps(series.labels))
            sql = "insert or ignore into series (name, part, kind, unit, description, labels) values (?, ?, ?, ?, ?, ?)"
            self._db.execute(sql, row)
            [known] = self._db.execute(
                "select id from series where name = ? and part = ? and labels = ?", (row[0], row[1], row[5])
            ).fetchone()
            if len(self._ids) >= 2 * SERIES_LIMIT:  # most cached ids belong to series that the store has evicted
                self._ids.clear()
            self._ids[series.key] = int(known)
        return int(known)

    def _trim(self) -> None:
        """Delete the oldest spans and events from each table that exceeds its row limit.

        Otherwise a flood of log events could fill the database to its size limit, where metric samples are the first
        data to be deleted.
        """
        for table in (*(kind.value for kind in SpanKind), "events"):
            self._db.execute(
                f"delete from {table} where rowid <= (select max(rowid) from {table}) - ?", (self._rows_limit,)
            )

    def _prune(self) -> None:
        while self.size_bytes > self._size_limit and self._prune_oldest():
            pass

    def _prune_oldest(self) -> bool:
        for table, condition in _PRUNE_ORDER:
            oldest, newest = self._db.execute(
                f"select min(start), max(start) from {table} where {condition}"
            ).fetchone()
            if oldest is not None and newest > oldest:
                cut_s = oldest + PRUNE_FRACTION * (newest - oldest)
                self._db.execute(f"delete from {table} where {condition} and start <= ?", (cut_s,))
                return True
        return False

    # ---- reading

    def load(self, store: Store, now_s: float = np.inf) -> float:
        """Load the most recent saved telemetry into the empty `store`, as much as the store keeps in memory.

        Return the time of the newest metric sample, or -inf if there is none. Chunks of samples that start after
        `now_s` are ignored. This lets the caller exclude samples that a dashboard wrote after the job had ended.
        """
        with self._lock:
            [newest_s] = self._db.execute("select max(finish) from chunks where start <= ?", (now_s,)).fetchone()
            newest_s = -np.inf if newest_s is None else float(newest_s)
            for tier in TIERS:
                self._load_tier(store, tier, newest_s - tier.retention_s - tier.chunk_s, now_s)
            self._load_phases(store)
            store.events.extend(
                upgrade_event(Event(**json.loads(body))) for body in self._newest("events", EVENTS_LIMIT)
            )
            # Earlier releases have all kinds in one table. The store sorts them by kind again.
            spans = [Span(**json.loads(body)) for kind in SpanKind for body in self._newest(kind.value, SPANS_LIMIT)]
            store.spans.extend(sorted(spans, key=lambda span: span.start_s))
        return newest_s

    def load_records(self, kind: str) -> list[str]:
        with self._lock:
            return [body for (body,) in self._db.execute("select body from kept where kind = ? order by id", (kind,))]

    def logged_names(self) -> list[str]:
        """Return the names of all values that the script has logged, in order of first appearance."""
        with self._lock:
            return [name for (name,) in self._db.execute("select name from logged order by rowid")]

    def first_logged(self) -> int | None:
        """Return the lowest step number that has logged values, or None."""
        with self._lock:
            [step] = self._db.execute("select min(step) from steps").fetchone()
        return None if step is None else int(step)

    def logged(self, start_s: float, end_s: float) -> Iterator[Logged]:
        """Yield the logged values of each step that ended between `start_s` and `end_s`, in step order.

        Values that were not finite are returned as NaN.
        """
        sql = "select step, start, body from steps where step > ? and start between ? and ? order by step limit ?"
        step = -1
        while True:
            with self._lock:
                found = self._db.execute(sql, (step, start_s, end_s, STEPS_PER_QUERY)).fetchall()
            for step, at_s, body in found:
                values = {name: np.nan if value is None else value for name, value in orjson.loads(body).items()}
                yield Logged(step, at_s, values)
            if len(found) < STEPS_PER_QUERY:
                return

    def phases(self, start_s: float, end_s: float) -> list[Phase]:
        """Read from disk the step phases that start between `start_s` and `end_s`, even if evicted from memory."""
        with self._lock:
            found = self._db.execute(
                "select rows from phases where finish >= ? and start <= ? order by start", (start_s, end_s)
            ).fetchall()
        phases = (Phase(*row) for (blob,) in found for row in json.loads(zlib.decompress(blob)))
        return [phase for phase in phases if start_s <= phase.start_s <= end_s]

    def other_spans(self, start_s: float, end_s: float) -> list[Span]:
        """Read from disk the script's spans that start between `start_s` and `end_s`, even if evicted from memory."""
        sql = "select body from spans where start between ? and ? limit ?"
        with self._lock:
            found = self._db.execute(sql, (start_s, end_s, SPANS_LIMIT)).fetchall()
        return [Span(**json.loads(body)) for (body,) in found]

    def _load_tier(self, store: Store, tier: Tier, start_s: float, end_s: float) -> None:
        sql = """select name, part, kind, unit, description, labels, rows from chunks join series on id = series
                 where tier = ? and start between ? and ? order by start"""
        for name, part, kind, unit, about, labels, blob in self._db.execute(sql, (tier.name, start_s, end_s)):
            metric = Metric(name, Kind(kind), unit, about)
            pairs = tuple((key, value) for key, value in json.loads(labels))
            store.restore(metric, part, pairs, tier, _unpacked(blob, 2 if tier is RAW else 6))

    def _load_phases(self, store: Store) -> None:
        chunks: list[list[Phase]] = []
        for (blob,) in self._db.execute("select rows from phases order by start desc"):
            chunks.append([Phase(*row) for row in json.loads(zlib.decompress(blob))])
            if sum(map(len, chunks)) >= PHASES_LIMIT:
                break
        store.restore_phases([phase for chunk in reversed(chunks) for phase in chunk])

    def _newest(self, table: str, limit: int) -> list[str]:
        found = self._db.execute(f"select body from {table} order by start desc limit {limit}").fetchall()
        return [body for (body,) in reversed(found)]


class EarlierRuns:
    """A reader of the telemetry that a job recorded before it was resumed, so that charts cover the whole training.

    `runs` are the folders of the earlier runs, newest first. Unreadable files are skipped.
    """

    def __init__(self, runs: Sequence[Path]) -> None:
        self._runs = runs

    def load(self, store: Store, resumed_s: float, now_s: float) -> None:
        """Add the telemetry of all earlier runs to `store`, which may already be receiving live telemetry.

        `resumed_s` is the Unix time at which the job was resumed. Samples that have expired by `now_s` are left out.
        """
        for history in _open_histories(self._runs):
            history.load(earlier := Store(), resumed_s)
            earlier.seal(resumed_s, force=True)  # a run's last minutes are saved only as raw points, which expire
            for series in earlier.series.values():
                series.ring.expire(now_s)
            store.prepend(earlier)

    def phases(self, start_s: float, end_s: float) -> list[Phase]:
        return [phase for history in _open_histories(reversed(self._runs)) for phase in history.phases(start_s, end_s)]

    def logged_names(self) -> list[str]:
        return [name for history in _open_histories(reversed(self._runs)) for name in history.logged_names()]

    def logged(self, start_s: float, end_s: float, until: int | None) -> Iterator[Logged]:
        """Yield the values that earlier runs logged between `start_s` and `end_s`, step by step, oldest run first.

        A resumed run repeats the steps after its checkpoint. To avoid duplicates, each run is cut off before the first
        step that a later run logged. `until` is the first step that the current run logged, if any.
        """
        limits = []
        for history in _open_histories(self._runs):
            limits.append(until)
            until = min((step for step in (history.first_logged(), until) if step is not None), default=None)
        for history in _open_histories(reversed(self._runs)):
            limit = limits.pop()
            yield from (row for row in history.logged(start_s, end_s) if limit is None or row.step < limit)


def _open_histories(runs: Iterable[Path]) -> Iterator[TelemetryDatabase]:
    """Open, yield and close the telemetry database in each folder of `runs`, skipping missing or unreadable files."""
    for run in runs:
        if (run / FILE).exists():
            try:
                history = TelemetryDatabase(run / FILE)
            except HistoryError as error:
                logger.warning("event=earlier-run-left-out error=%r", str(error))
                continue
            with closing(history):
                yield history


def _packed(rows: Floats) -> bytes:
    return zlib.compress(np.ascontiguousarray(rows).tobytes(), 1)


def _unpacked(blob: bytes, height: int) -> Floats:
    return np.frombuffer(zlib.decompress(blob)).reshape(height, -1)
