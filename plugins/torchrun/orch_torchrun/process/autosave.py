"""The part of `--autosave` that is the same for all frameworks: choosing, committing and checking saves."""

import contextlib
import functools
import json
import math
import os
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from orch_core import plugins
from orch_core.filesystem import write_atomically
from orch_runtime.api.host import may_vanish
from orch_torchrun.heartbeats import identity_of
from orch_torchrun.process import sigterm
from orch_torchrun.process.claims import Claims, Taken
from orch_torchrun.process.save_folder import NEXT, Record, SaveFolder, age_of
from orch_torchrun.process.save_votes import SaveVotes

FRAMEWORK = "transformers"  # the only one whose scripts autosave can resume
LOSS_TOLERANCE = 1e-3  # relative, for kernels that are not deterministic
ERROR_SHOWN = 300  # characters


class _RankFailed(Exception):
    """The error of one rank, raised on all of them."""


class Autosave:
    """The saves of one generation, for a framework's adapter. All ranks must call the methods in the same order."""

    def __init__(self, votes: SaveVotes, path: Path) -> None:
        spec = votes.job.spec
        self.votes = votes
        self.path = path
        self.rank = votes.order.rank
        self.ranks = votes.order.world_size
        self._folder = SaveFolder(path)
        self._claims = Claims(self._folder, identity_of(votes.job))  # only rank 0 uses them
        self._start = 0
        self._own_starts = set[int]()
        self._command = (os.path.basename(spec.script), *spec.args)
        self._code = "" if spec.code is None else spec.code.digest
        self._records: list[Record] = []  # when the generation began, oldest first
        self._newest: dict[int, str] = {}  # the names of the saves, by stage

    def install(self, after_import: Callable[[str, Callable[[], object]], None]) -> None:
        """Call each framework's adapter once the script has imported that framework."""
        installed = plugins.installed()

        def adapt(name: str) -> None:
            installed.autosave(name, after_import, self)
            if name == FRAMEWORK:
                self.votes.send(can_resume=True)

        for name in {plugin.name for plugin in installed.available() if plugin.kind == "integration"}:
            after_import(name, functools.partial(adapt, name))

    def check_first_step(self) -> None:
        """End the job if the script trains in a loop that no adapter saves."""
        if not (self.votes.report.can_save or self._newest):
            self.refuse(
                "this script does not train in the loop of transformers' Trainer; leave out --autosave, and call "
                "should_save() and saved() of orch_torchrun.saving in the script's own loop"
            )

    def refuse(self, why: str) -> NoReturn:
        self.votes.refuse(f"--autosave: {why}")

    def warn(self, text: str) -> None:
        """Add a warning to the job's output and summary."""
        if text not in self.votes.report.warnings:
            self.votes.send(warnings=(*self.votes.report.warnings, text))

    def warn_of_any(self, texts: list[str]) -> None:
        """Add the warnings that any of the ranks has."""
        for text in [text for own in self.votes.gather(texts) for text in own]:
            self.warn(text)

    def announce(self, text: str) -> None:
        """Add a line to the job's output."""
        if self.rank == 0:
            print(f"orch: {text}", file=sys.stderr, flush=True)

    def is_own(self, record: Record) -> bool:
        """Return whether this job has written a save, and not an earlier one."""
        return age_of(record.name)[0] in self._own_starts

    def is_overtaken(self, record: Record) -> bool:
        """Return whether an earlier training of the script has advanced since a save was written."""
        return any(age_of(name) > age_of(record.name) for stage, name in self._newest.items() if stage < record.stage)

    def open(self) -> None:
        """Claim the folder for this job and read its saves, unless that has been done."""
        if not self.votes.has_group:
            self.refuse("the script's ranks have no common process group; on CPUs, set use_cpu=True")
        if not self._start:
            sigterm.protect_loaders(self.votes.can_save)
            try:
                self._open()
            except _RankFailed as error:
                self.refuse(f"{self.path} cannot be used: {error}")
            if may_vanish(self.votes.job, self.path.absolute()):
                self.warn(f"the saves in {self.path} may vanish with the job's hosts: put that folder on a volume")

    def records(self, stage: int) -> list[Record]:
        """Return the saves from which one of the script's trainings can continue, oldest first."""
        return [record for record in self._records if record.stage == stage]

    def save(self, stage: int, step: int, facts: str, *writers: Callable[[Path], object]) -> str:
        """Let each writer add to a new save, commit it, and return its name. A failure is reported, and gives "".

        A writer that raises must have taken part in the same collectives as on the other ranks.
        """
        votes = self.votes
        folder = self._folder
        name = f"{self._start}.{votes.report.attempts}-step-{step:09d}-{votes.order.generation}"
        self.warn_of_any(votes.tracker_errors.messages)
        try:
            self._on_first(self._claims.check)
            self._on_first(lambda: folder.create(name))
            for write in writers:
                self._on_all(functools.partial(write, self.path / name))
            listings = self._on_all(lambda: folder.sync(name) if votes.order.is_first_local else {})
            files = dict(sorted(item for listing in listings for item in listing.items()))  # the largest size wins
            self._on_first(lambda: folder.commit(Record(name, stage, self._command, self._code, files, facts)))
        except _RankFailed as error:
            self._on_first(lambda: folder.delete(name))
            votes.attempted(error=str(error))
            return ""
        self._newest[stage] = name
        votes.attempted(name)
        return name

    def check_next(self, name: str, batches: int, loss: float) -> None:
        """Record how training continues after a save, or compare it with that record after a resume.

        That reveals state which nobody has saved. `batches` is the sum of the checksums of this rank's micro-batches,
        and `loss` is that of the first one.
        """
        sums, losses = zip(*self.votes.gather((batches, loss)), strict=True)
        path = self.path / name / NEXT

        def first_seen() -> Any:
            if not path.exists():
                write_atomically(path, json.dumps([sum(sums), losses]).encode())
            return json.loads(path.read_bytes())

        with contextlib.suppress(_RankFailed):  # the save is usable without this file
            old_sum, old_losses = self._on_first(first_seen)
            pairs = zip(old_losses, losses, strict=True) if len(old_losses) == len(losses) else ()
            if old_sum != sum(sums):
                self.warn("the batches after the resume differ from those before it: the data is random or has changed")
            elif differing := [pair for pair in pairs if not _is_close(*pair)]:
                self.warn(
                    f"the next loss was {differing[0][0]:.6g} before the resume and is {differing[0][1]:.6g} now: the "
                    "script has state that orch cannot see, so keep it in attributes of the Trainer or of a callback"
                )

    def _open(self) -> None:
        self._command, self._code = self.votes.gather((self._command, self._code))[0]
        claims = self._claims
        token, self._start, self._own_starts = self._on_first(lambda: (claims.claim(), claims.start, claims.own))
        if not all(seen := self._on_all((self.path / token).exists)):
            self.refuse(
                f"rank {seen.index(False)} does not see rank 0's {self.path}; choose a folder that all hosts share"
            )
        found, damaged = self._on_first(self._folder.records)
        records = self._records = self._on_first(lambda: [one for one in found if claims.accepts(one.name)])
        self._newest = {one.stage: one.name for one in records}
        newest = records[-1].name if records else ""
        if records and records[-1].command != self._command:
            self.refuse(f"{self.path} has the saves of `{shlex.join(records[-1].command)}`; choose another folder")
        lost = max([self.votes.order.inherited.newest_save, *damaged], key=age_of)
        if lost and not records:
            self.refuse(f"{self.path / lost} is damaged or gone; restore it, or choose another folder to begin anew")
        if age_of(lost) > age_of(newest):
            self.warn(f"the save {lost} is damaged or gone, so the script continues from {newest}")
        if records and records[-1].code != self._code:
            self.warn(f"the script continues from {newest}, which another version of its code has written")

    def _on_first(self, act: Callable[[], Any]) -> Any:
        return self._on_all(act if self.rank == 0 else lambda: None)[0]

    def _on_all(self, act: Callable[[], Any]) -> list[Any]:
        """Call `act`, and return the results of all ranks. If it raises on any of them, all raise _RankFailed."""
        from torch.distributed.checkpoint.api import CheckpointException

        result = None
        failure = ""
        try:
            result = act()
        except Taken as error:
            self.refuse(f"{self.path} {error}")
        except (Exception, CheckpointException) as error:  # noqa: BLE001 - each library has its own for a full disk
            cause = next(iter(error.failures.values()))[0] if isinstance(error, CheckpointException) else error
            failure = f"rank {self.rank} raised {type(cause).__name__}: {str(cause).strip()[:ERROR_SHOWN]}"
        results, failures = zip(*self.votes.gather((result, failure)), strict=True)
        if any(failures):
            raise _RankFailed(next(filter(None, failures)))
        return [*results]


def _is_close(old: float, new: float) -> bool:
    return math.isclose(old, new, rel_tol=LOSS_TOLERANCE, abs_tol=1e-6) or (math.isnan(old) and math.isnan(new))
