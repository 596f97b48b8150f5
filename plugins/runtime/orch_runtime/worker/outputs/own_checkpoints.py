"""Protection against a script that resumes from its own checkpoint files although orch already restores its state.

A new or resumed worker gets its state and its position in the data from orch. If the script also resumes from its own
`last.pt`, it may skip batches or advance a learning rate schedule twice. So orch restarts the script and makes such
files appear absent, as they were when the job first started. When it does so depends on the script:

* A script that uses a framework such as Lightning is restarted as soon as it reads a binary file written during
  training. It loses nothing, because orch restores all variables of such a script.
* Any other script may need the file for state that orch does not keep. It is restarted only if its loop begins at a
  different epoch or step than the job has reached (see `worker/loops/double_resume.py`). The mismatch may remain with
  the file hidden, for example because the user has edited the loop. orch then makes the file visible again.

orch does not hide a file that may have existed before the job, or one without which the script fails. If such a file
makes the script resume at the wrong epoch or step, orch reports an error.
"""

import errno
import json
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from orch_runtime.local.kept_files import is_text
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.worker.outputs import differences
from orch_runtime.worker.outputs.hidden_paths import CLOCK_SKEW_S


@dataclass(frozen=True, slots=True)
class _Note:
    """A note that tells the next process in this slot whether to hide the script's own checkpoints from the script.

    Hiding files such as `last.pt` keeps the script from resuming by itself when orch already restores its state.
    """

    run: str
    hidden_files: str = ""  # as text for messages; "" if the checkpoints are visible
    departure: str = ""  # the mismatch between the script's position and the job's that hiding should prevent
    are_needed: bool = False  # a set-up has failed without them
    cleared_of: Sequence[str] = ()  # the mismatches that also occur while the checkpoints are hidden


class OwnCheckpoints:
    """A detector of a script that loads its own checkpoint files although orch already restores its state.

    It can hide those files from the next process in the slot, so that the script does not resume twice.

    Args:
        file: The file in which a process tells its replacements whether to hide the checkpoints.
        run: An identifier that changes whenever the whole job starts or restarts. `file` is ignored if it was written
            with a different identifier.
        is_output: A function that returns whether a path was written during this job's training.

    Attributes:
        read: The paths of the checkpoints that the script has read before its training loop.
    """

    def __init__(self, file: Path, run: str, record: OutputRecord, is_output: Callable[[str], bool]) -> None:
        self._file = file
        self._record = record
        self._is_output = is_output
        self._written: set[str] = set()  # by this set-up
        self.read: set[str] = set()
        self._note = _Note(run)
        with suppress(OSError, ValueError):
            fields = json.loads(file.read_bytes())
            if fields["run"] == run:
                self._note = _Note(**fields)

    @property
    def hidden_files(self) -> str:
        """The names of the checkpoint files that orch hides from the script, as text for a message.

        The script has saved these files itself. They are hidden so that it does not resume from them.
        """
        return self._note.hidden_files

    @property
    def is_hiding(self) -> bool:
        """Whether checkpoints that the script has saved itself appear absent to it until its training loop begins.

        This keeps the script from resuming by itself when orch already restores its state.
        """
        return bool(self._note.hidden_files)

    def hide(self, departure: str) -> bool:
        """Arrange to hide the script's own checkpoint files from this worker's replacements. Return True on success.

        The result is False if the files are already hidden, if the script is known to need them, or if none of the
        files that it has read can be hidden. It is also False if the decision cannot be written to disk.
        """
        if self.is_hiding or self._note.are_needed or not any(map(self.is_hideable, self.read)):
            return False
        return self._store(replace(self._note, hidden_files=differences.listed(self.read), departure=departure))

    def stop_hiding_permanently(self) -> bool:
        """Record that the script needs to see the checkpoint files that it has saved itself.

        orch may hide such files to keep the script from resuming by itself. It will not do so for later processes in
        this slot. Returns True if the files are hidden from this process and the decision was saved.
        """
        return self.is_hiding and self._store(replace(self._note, hidden_files="", are_needed=True))

    def rule_out_as_cause(self, departure: str) -> bool:
        """Stop hiding the script's own checkpoint files if hiding them has not helped.

        They were hidden because the script began at a different epoch or step than the job had reached. `departure` is
        a text that describes the mismatch seen now. If it is the same as before, the files were not the cause. This
        method then makes them visible to this worker's replacement and returns True. Otherwise it returns False.
        """
        note = self._note
        is_in_vain = self.is_hiding and departure == note.departure
        return is_in_vain and self._store(replace(note, hidden_files="", cleared_of=[*note.cleared_of, departure]))

    def is_ruled_out_as_cause(self, departure: str) -> bool:
        """Return whether the script's own checkpoint files are known not to cause the mismatch `departure`.

        `departure` is a text that says how the script's position in training differs from the job's. The files are
        ruled out if the same mismatch has also occurred while they were hidden from the script.
        """
        return departure in self._note.cleared_of

    def _store(self, note: _Note) -> bool:
        try:
            self._file.write_text(json.dumps(asdict(note)))
        except OSError:  # without the note, the attempts would never end
            return False
        return True

    def note_write(self, path: str) -> None:
        """Record that the script overwrites `path` before its training loop.

        If the script reads the file afterwards, orch will not mistake that for resuming from a checkpoint.
        """
        self._written.add(path)

    def note_read(self, given: str) -> bool:
        """Check whether the file `given`, which the script reads before training, may be a checkpoint that it saved.

        If so, remember the path. Returns True if the file may be such a checkpoint and is also binary.

        Raises FileNotFoundError if orch hides the file, to keep the script from resuming by itself.
        """
        try:
            status = os.stat(given)
        except OSError, ValueError:
            return False
        if not stat.S_ISREG(status.st_mode) or status.st_mtime < self._record.began_at - CLOCK_SKEW_S:
            return False
        path = os.path.realpath(given)
        # Native code, such as that of safetensors, writes unseen. Its files are checked for, but never hidden.
        is_checkpoint = self._is_output(path) or (self._record.was_training(path, status.st_mtime) and _is_binary(path))
        if not (is_checkpoint and self._may_hold_state(path)):
            return False
        if self.is_hiding and self.is_hideable(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), given)
        self.read.add(path)
        return _is_binary(path)

    def is_hideable(self, path: str) -> bool:
        """Return whether orch may hide `path` to keep the script from resuming from a checkpoint of its own.

        The path must be output of this job that could contain training state. Files that existed before the job first
        started are never hidden.
        """
        if not (self._is_output(path) and self._may_hold_state(path)):
            return False
        use = self._record.use_of(path)
        is_older_than_job = Use.WRITTEN in use and not use & (Use.CREATED | Use.CREATED_IN_SETUP)
        return not is_older_than_job

    def _may_hold_state(self, path: str) -> bool:
        """Return whether an output file may be a checkpoint.

        This rules out logs, library caches, and files that this process has itself overwritten. It also rules out any
        text file that the script writes before its training loop.
        """
        use = self._record.use_of(path)
        if path in self._written or use & (Use.LOG | Use.HELD) or self._record.is_library_cache(path):
            return False
        return Use.WRITTEN_IN_SETUP not in use or _is_binary(path)


def _is_binary(path: str) -> bool:
    """Return whether a file is binary, or empty like a checkpoint whose writer was killed."""
    with suppress(OSError):
        return not (is_text(path) and os.path.getsize(path))
    return False
