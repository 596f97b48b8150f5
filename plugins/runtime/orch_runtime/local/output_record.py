"""The job's record of the paths that its script has written, which later workers and resumed runs read.

Each slot appends JSON lines to a file of its own, because appends from several hosts are not atomic on NFS. Paths in
the working directory are stored relative to it, so that the record also fits a copy of the project.
"""

import json
import math
import os
import re
import stat
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from enum import IntFlag, auto
from pathlib import Path
from typing import Any

from orch_core.contracts.ids import MAIN

PATHS_KEPT = 20_000  # beyond that, the folders of further paths are recorded, up to twice as many
WARNINGS_KEPT = 30
LINKS_KEPT = 1000  # a set-up may make a link for each file of a data set
CLOCK_LAG_S = 0.02  # the kernel stamps files with a coarse clock
MOMENTS_KEPT = 16  # for each path, in `writers`
OF_TOOLS = re.compile(r"/(\.cache|\.config|\.triton|\.nv|torchinductor_[^/]*)/")
FILE = re.compile(r"paths-(?P<run>\d+)-(?P<slot>.+)\.jsonl")


class Use(IntFlag):
    """Flags for the ways in which a worker has used a path. The numeric values are stored in files."""

    NONE = 0
    CREATED_IN_SETUP = auto()
    WRITTEN_IN_SETUP = auto()
    FOLDER = auto()  # an output folder: what appears in it during training counts as training's
    DECLARED = auto()  # the output folder of a framework
    CREATED = auto()  # during or after training, like all that follow
    WRITTEN = auto()
    LOG = auto()  # appended to, or kept open between steps
    HELD = auto()  # kept open between steps
    DIRECT = auto()  # by the script's thread, and not through `run.once` or `run.save`
    UNWATCHED = auto()  # like DIRECT, during training, and in code that a replacement worker would not repeat
    APPENDED_AT_END = auto()
    MOVED_AT_END = auto()  # the new name of training's output
    REWRITTEN = auto()  # a log that training itself truncates from time to time
    CREATED_AT_STOP = auto()  # in records of release 0.1: a folder that the resumed job creates again
    MOVED_IN_SETUP = auto()  # the new name of something that is older than the job
    CLOSED = auto()  # an UNWATCHED file that the main worker had closed when a later step began
    REOPENED = auto()  # written again after it was CLOSED
    REPEATED = auto()  # a LOG with rows of code that runs again with its step, unlike a report to a framework's logger
    DIVERTED = auto()  # a log of the main worker, in whose place this worker writes a file of its own
    DIVERTED_ROWS = auto()  # training has written to that file
    UPDATED = auto()  # a text file that the script has read and then written back
    COMMON = auto()  # a LOG with rows of code that all workers run with the same values


class OutputRecord:
    """One process's copy of the job-wide record of which worker has written which files and folders.

    Attributes:
        uses: For each path and each slot, flags that say how the slot's workers have used the path.
        barriers: For each path created before training, how often the script had by then called a barrier to
            synchronize with the main worker, `w0`.
        made_at: For each folder created during training, the number of steps that were complete at that time.
        links: For each symbolic link that a set-up has made, the targets that it has had, as an ordered set.
        began_at: The Unix time at which the job first started, before any resume.
        trained_at: The Unix time at which training first began.
        is_adapted: Whether the script trains through a framework such as Lightning, and not with orch's own API.
        losses: For each file that a subprocess has destroyed in this run, the time of that change in nanoseconds.
        writers: For some logs and some moments of this run, such as a step, who has appended then.
        rows_of_old_stop: For each log, the step, offset and checksum of the rows that `old_stops` removes.
        warnings: The warnings about output files so far. The dictionary serves as an ordered set.
    """

    def __init__(self, folder: Path, slot: str, started_at: float, *, resumes: bool) -> None:
        self._folder = folder
        self._run = str(int(started_at * 1000))
        self._resumes = resumes
        self.slot = slot
        self.root = os.getcwd()
        self.uses: dict[str, dict[str, Use]] = {}
        self.barriers: dict[str, int] = {}
        self.made_at: dict[str, int] = {}
        self.links: dict[str, dict[str, None]] = {}
        self.began_at = started_at
        self.trained_at = math.inf
        self.is_adapted = False
        self.losses: dict[str, int] = {}
        self.writers = defaultdict[str, defaultdict[str, set[str]]](lambda: defaultdict(set))
        self.rows_of_old_stop: dict[str, tuple[int, int, int | None]] = {}
        self.warnings: dict[str, None] = {}
        self._pauses: dict[tuple[str, str, float], float] = {}  # the end of each, by slot, folder and beginning
        self._read_bytes: dict[str, int] = defaultdict(int)

    def forget_other_runs(self) -> None:
        """Delete the lists of output files that were left by earlier jobs with the same name as this one.

        A resumed job still needs those lists, so in such a job this method does nothing.
        """
        for name, run, _ in [] if self._resumes else self._files():
            if run != self._run:
                with suppress(OSError):
                    os.unlink(self._folder / name)

    def refresh(self) -> None:
        """Read the entries about written files that other workers have added since the last call."""
        for name, run, slot in self._files():
            if not (self._resumes or run == self._run):
                continue
            self.began_at = min(self.began_at, int(run) / 1000)
            with suppress(OSError), open(self._folder / name, "rb") as file:
                file.seek(self._read_bytes[name])
                for line in (line for line in file if line.endswith(b"\n")):
                    self._read_bytes[name] += len(line)
                    with suppress(ValueError):  # torn by a full disk
                        self._apply(slot, json.loads(line))

    def add(self, path: str, use: Use, barriers: int = 0) -> None:
        if path not in self.uses and len(self.uses) >= PATHS_KEPT:
            if len(self.uses) >= 2 * PATHS_KEPT or (Use.FOLDER not in use and Use.WRITTEN not in use):
                return
            path = path if Use.FOLDER in use else os.path.dirname(path)
            use = Use.FOLDER
        if use not in self.use_of(path, self.slot):
            self._write({"path": path.removeprefix(f"{self.root}/"), "use": use, "barriers": barriers})

    def add_folder(self, path: str, step: int) -> None:
        """Record that the training loop has created a folder after `step`.

        If a folder is created repeatedly, as a scratch folder is, only the first time is recorded.
        """
        if path not in self.made_at and len(self.made_at) < PATHS_KEPT:
            self._write({"made": path.removeprefix(f"{self.root}/"), "step": step})

    def add_link(self, path: str, target: str) -> None:
        """Record that a set-up points the symbolic link `path` to `target`."""
        has_room = path in self.links or len(self.links) < LINKS_KEPT
        if has_room and target not in self.links.get(path, ()):
            self._write({"link": path.removeprefix(f"{self.root}/"), "to": target})

    def add_pause(self, folder: str, since: float) -> None:
        """Record a period in which files that appear in `folder` must not be assumed to come from the training loop.

        For example, a replacement worker may write files while its script starts up. The period begins at the Unix time
        `since`, and ends when a worker in this slot begins to train. Pass "/" to cover all folders.
        """
        self._write({"pause": folder.removeprefix(f"{self.root}/"), "since": since})

    def add_training(self) -> None:
        """Record the time at which this worker begins to train.

        Files that are modified after this time can then be recognized as output of the training loop.
        """
        if self.slot == MAIN or any(slot == self.slot for slot, _, _ in self._pauses):
            self._write({"trains": time.time(), "is_adapted": self.is_adapted})

    def add_loss(self, path: str, changed_ns: int) -> None:
        self._write({"lost": path.removeprefix(f"{self.root}/"), "at": changed_ns, "run": self._run})

    def add_writer(self, path: str, moment: str, writer: str) -> None:
        """Record that `writer` appends to `path` at `moment`, and read who else has done so."""
        moments = self.writers[path]
        if moment in moments or len(moments) < MOMENTS_KEPT:
            self._write({"log": path.removeprefix(f"{self.root}/"), "at": moment, "by": writer, "run": self._run})
            self.refresh()

    def add_warning(self, text: str) -> None:
        if text not in self.warnings and len(self.warnings) < WARNINGS_KEPT:
            self._write({"warning": text})

    @property
    def has_trained(self) -> bool:
        return self.trained_at < math.inf

    @property
    def main_started_at(self) -> float:
        """The Unix time at which the first main worker began to run the script, or infinity."""
        return min((since for slot, _, since in self._pauses if slot == MAIN), default=math.inf) - CLOCK_LAG_S

    @property
    def is_main_in_setup(self) -> bool:
        """Whether a main worker has started, and has not begun to train yet."""
        return any(key[:2] == (MAIN, "") and end == math.inf for key, end in [*self._pauses.items()])

    def add_earlier_training(self, trained_at: float) -> None:
        """Record `trained_at` as the Unix time at which the job first began to train, unless a time is already known.

        A resumed job normally reads that time from its stored list of output files. But the list may be lost, or the
        job may have been started by an old release of orch that did not write such a list.
        """
        self.refresh()
        if not self.has_trained:
            self._write({"trains": trained_at, "is_adapted": True})

    def use_of(self, path: str, slot: str | None = None) -> Use:
        """Return the flags for how the workers in `slot`, or by default all workers, have used `path`."""
        flags = Use.NONE
        for user, use in [*self.uses.get(path, {}).items()]:
            flags |= use if slot in (None, user) else Use.NONE
        return flags

    def paths(self, use: Use, slot: str | None = None) -> list[str]:
        """Return the existing files and folders that the script has accessed in a given way.

        `use` is a combination of flags, such as written and created. A path must have all of them. If `slot` is given,
        only accesses by that slot's workers count.
        """
        return sorted(path for path in [*self.uses] if use in self.use_of(path, slot) and os.path.lexists(path))

    def is_library_cache(self, path: str) -> bool:
        """Return whether `path` is part of a library's cache or settings, which are no output of the script."""
        return OF_TOOLS.search(f"{path.removeprefix(self.root)}/") is not None

    def is_output(self, path: str, before: float) -> bool:
        """Return whether `path` exists and was written during this job's training.

        orch cannot observe every write, so it also infers this in two cases. In the first, the path is inside a folder
        that was created during training. In the second, it is a file in one of the script's output folders, and was
        last modified while the job was training. That modification must be earlier than the Unix time `before`.
        """
        try:
            status = os.lstat(path)
        except OSError:
            return False
        use = self.use_of(path)
        above = [self.use_of(folder) for folder in folders_above(path)]
        if Use.WRITTEN in use or any(Use.CREATED in folder_use for folder_use in above):
            return True
        if stat.S_ISDIR(status.st_mode) or not any(Use.FOLDER in folder_use for folder_use in above):
            return False
        is_earlier = status.st_mtime < before - CLOCK_LAG_S
        return is_earlier and self.was_training(path, status.st_mtime) and Use.WRITTEN_IN_SETUP not in use

    def was_training(self, path: str, changed_at: float) -> bool:
        """Return whether the job was training at the Unix time `changed_at`, when the file `path` was modified.

        Periods in which other code may have written the file do not count, such as the start-up of a replacement
        worker.
        """
        pauses = [(since, end) for (_, folder, since), end in [*self._pauses.items()] if is_within(path, folder)]
        is_paused = any(since - CLOCK_LAG_S <= changed_at <= end for since, end in pauses)
        return changed_at > self.trained_at and not is_paused

    def _files(self) -> list[tuple[str, str, str]]:
        try:
            matches = map(FILE.fullmatch, sorted(os.listdir(self._folder)))
        except OSError:
            return []
        return [(match[0], match["run"], match["slot"]) for match in matches if match]

    def _write(self, entry: dict[str, Any]) -> None:
        self._apply(self.slot, entry)
        with suppress(OSError):  # a full disk does not end training
            self._folder.mkdir(mode=0o700, exist_ok=True)
            with open(self._folder / f"paths-{self._run}-{self.slot}.jsonl", "a") as file:
                file.write(f"{json.dumps(entry)}\n")

    def _apply(self, slot: str, entry: dict[str, Any]) -> None:
        match entry:
            case {"trains": at, "is_adapted": is_adapted}:
                ended = [key for key, end in self._pauses.items() if key[0] == slot and key[2] <= at < end]
                self._pauses |= dict.fromkeys(ended, at)
                self.trained_at = min(self.trained_at, at)
                self.began_at = min(self.began_at, at)
                self.is_adapted |= is_adapted
            case {"pause": folder, "since": since}:
                self._pauses.setdefault((slot, os.path.join(self.root, folder).rstrip("/"), since), math.inf)
            case {"made": path, "step": step}:
                self.made_at.setdefault(os.path.join(self.root, path), step)
            case {"link": path, "to": target}:
                self.links.setdefault(os.path.join(self.root, path), {})[target] = None
            case {"lost": path, "at": changed_ns, "run": self._run}:
                self.losses[os.path.join(self.root, path)] = changed_ns
            case {"log": path, "at": moment, "by": writer, "run": self._run}:
                self.writers[os.path.join(self.root, path)][moment].add(writer)
            case {"provisional": path, "rows": [step, start, checksum]}:
                self.rows_of_old_stop[os.path.join(self.root, path)] = step, start, checksum
            case {"warning": text}:
                self.warnings[text] = None
            case {"path": _}:
                self._apply_use(slot, entry)

    def _apply_use(self, slot: str, entry: dict[str, Any]) -> None:
        path = os.path.join(self.root, entry["path"])
        use = Use(entry["use"])
        users = self.uses.setdefault(path, {})
        users[slot] = users.get(slot, Use.NONE) | use
        if Use.CREATED_IN_SETUP in use:
            self.barriers.setdefault(path, entry["barriers"])


def folders_above(path: str) -> Iterator[str]:
    """Yield the folders that contain an absolute path, from the nearest one outwards."""
    while (folder := os.path.dirname(path)) != path:
        yield (path := folder)


def is_within(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")
