"""The main worker's record of the duties that it has completed, which outlives its process."""

import functools
import json
import math
import os
import weakref
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

from orch_adapters.job_setup import log_files
from orch_adapters.script_variables import Path
from orch_runtime.api.training import AdapterSession

FILE = "main-progress"


class Duty(NamedTuple):
    """The name of one save or report, which is the same on all workers."""

    step: int  # the steps that precede it
    name: str


class Journal:
    """One line in the job's folder, rewritten in place. If a worker cannot read it, no duty counts as done.

    Attributes:
        passed: The main worker has run all code that precedes this step.
        hooks: The set-up hooks that it has completed, and that a successor skips.
        variables: The paths and values of the numbers and strings that only the main worker assigns.
        written_at: The Unix time of the predecessor's last entry.
    """

    def __init__(self, session: AdapterSession) -> None:
        self._session, self._experiment = session, session.decisions.began_at
        self.passed, self.hooks = -1, list[str]()
        self.variables: list[tuple[Path, Any]] = []
        self.written_at = math.inf
        self._step, self._done = -1, list[str]()
        spec = session.spec
        self._program = repr((spec.code and spec.code.digest, spec.skip_steps, session.generation))
        self._furthest: tuple[int, list[str]] = -1, []  # `_step` and `_done` before lost steps were begun again
        self._counted_at, self._counts = -1, Counter[str]()
        self._file: int | None = None
        if (folder := session.folder) is not None and session.is_main:
            shared = folder.with_name(session.spec.name)  # each host has a folder of its own beside it
            with suppress(OSError, ValueError):
                self._file = os.open((shared if shared.is_dir() else folder) / FILE, os.O_RDWR | os.O_CREAT, 0o600)
                weakref.finalize(self, os.close, self._file)
                experiment, program, furthest, *fields = json.loads(
                    os.pread(self._file, 1 << 24, 0).partition(b"\n")[0]
                )
                if experiment == self._experiment:
                    self.passed, self.hooks, self.variables, self._step, self._done = fields
                    self.written_at = os.fstat(self._file).st_mtime
                    if program == self._program:
                        self._furthest = max((self._step, self._done), tuple(furthest))

    def next_duty(self, label: str) -> Duty:
        """Return the name of the duty that falls due now."""
        if (step := self._session.steps_applied) != self._counted_at:
            self._counted_at, self._counts = step, Counter()
        self._counts[label] += 1
        return Duty(step, f"{label} {self._counts[label]}")

    def has(self, duty: Duty) -> bool:
        """Return whether `duty` is among those completed since the last step."""
        return duty.step == self._step and duty.name in self._done

    def has_ever(self, duty: Duty) -> bool:
        """Return whether `duty` was completed, perhaps in steps that were lost and now give the same result again."""
        step, done = self._furthest
        return self.has(duty) or duty.step < step or (duty.step == step and duty.name in done)

    def is_missing(self, duty: Duty) -> bool:
        return duty.step > self.passed and duty.step >= self._step and not self.has(duty)

    def complete(self, duty: Duty) -> None:
        log_files.flush(self._session)
        self._step, self._done = duty.step, [*(self._done if duty.step == self._step else ()), duty.name]
        self.write()

    def pass_step(self) -> None:
        """Record that all code before the present step has run."""
        log_files.flush(self._session)
        self.passed = self._session.steps_applied
        if self._step != self.passed:
            self._step, self._done = self.passed, []
        self.write()

    def write(self) -> None:
        if self._file is not None:
            fields = self.passed, self.hooks, self.variables, self._step, self._done
            line = json.dumps([self._experiment, self._program, self._furthest, *fields])
            with suppress(OSError):  # a full disk does not end training
                os.pwrite(self._file, f"{line}\n".encode(), 0)


@functools.lru_cache(maxsize=1)
def journal_of(session: AdapterSession) -> Journal:
    return Journal(session)
