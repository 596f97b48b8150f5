"""The rules that decide which checkpoint a job resumes from, which one is the best, and which may be deleted.

Each start of a job is a *run*. A run records the checkpoint that it starts from (:mod:`.records`), and the run that
wrote that checkpoint is its parent. So runs form trees, and each tree is called a *training*.

A run's *line* consists of its own checkpoints and those of its ancestors that led up to it. It excludes checkpoints
that may be corrupted, and those that a rollback has abandoned.

The newest run of a training is its *head*, even before that run has written a checkpoint. So if a user resumes from an
older checkpoint, that choice takes effect at once.

Releases up to 0.1.1 did not record their starts. Their runs are known only from their intact checkpoints, and each such
run without a child counts as a head. docs/reference/checkpoints.md#choosing-and-deleting states the rules for users.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property

from orch_core.contracts.rollback import Rollback
from orch_runtime.protocol.checkpoint import retention
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.names import age_of, is_abandoned, is_beyond, is_continued, run_of, step_and_view
from orch_runtime.protocol.checkpoint.records import Entry, Recipe, Start, Trust

WHY_IN_DOUBT = "the workers' states differed when it was written, or soon afterwards"
WHY_NO_BEGINNING = "it is from the middle of an irregular epoch, and such a job resumes only at the start of an epoch"
PASSED_OVER = "checkpoint {name} is passed over: {why}"


class Reason(StrEnum):
    """The reason why a checkpoint is kept."""

    COPY = "a copy"
    FINAL = "the result of a finished run"
    UNREADABLE = "its manifest cannot be read"
    OTHER_RUN = "of another run"
    RESUME = "the job resumes from it"
    BEST = "the best"
    RETENTION = "one of the newest, or of the older ones"
    LEFT_BEHIND = "until the job has passed its step"
    UNUSABLE = "until there is a newer one"


@dataclass(frozen=True)
class Run:
    """One start of a job, with the intact checkpoints that it has written or inherited from runs that it resumes.

    `line` lists those checkpoints, oldest first. Properties such as `latest` and `manifest` require that it is not
    empty.
    """

    start: Start
    line: tuple[Entry, ...]
    fallbacks: tuple[str, ...] = ()  # checkpoints of other runs that have computed the same

    @property
    def id(self) -> str:
        return self.start.run

    @cached_property
    def ancestors(self) -> frozenset[str]:
        return frozenset(map(run_of, self.start.origins))

    @property
    def own(self) -> list[Entry]:
        """The usable checkpoints that this run has written itself, as opposed to those inherited from earlier runs."""
        return [entry for entry in self.line if entry.run == self.id]

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the checkpoints from which this run can be resumed. The last one should be tried first.

        The tuple is empty if the run cannot be resumed.
        """
        first = next(retention.resume_candidates(entry.summary for entry in reversed(self.line)), None)
        names = [entry.name for entry in self.line]
        return () if first is None else (*self.fallbacks, *names[: names.index(first.name) + 1])

    @property
    def latest(self) -> str:
        """The name of the newest checkpoint with finite weights, or simply of the newest if all have NaN or infinity.

        This is the checkpoint from which to export weights. To resume training, use :attr:`names`, because some jobs
        cannot resume from the middle of an epoch.
        """
        return next((entry for entry in reversed(self.line) if not entry.spoilt), self.line[-1]).name

    @property
    def best(self) -> str | None:
        """The name of the checkpoint with the best value of the ``--keep-best`` metric, or None if there is none.

        If the user has changed that option between runs, the setting stored in the newest checkpoint applies.
        """
        checkpoint = retention.best((entry.summary for entry in self.line), self.line[-1].metric) if self.line else None
        return None if checkpoint is None else checkpoint.name

    @property
    def step(self) -> int:
        """The step of the checkpoint from which this run would resume.

        If no checkpoint allows resuming, it is the step of the checkpoint :attr:`latest`.
        """
        return step_and_view(self.names[-1] if self.names else self.latest)[0]

    @property
    def manifest(self) -> Manifest:
        """The manifest of the newest checkpoint."""
        return self.line[-1].manifest

    @property
    def has_finished(self) -> bool:
        return bool(self.line) and self.line[-1].is_end

    def contains(self, name: str) -> bool:
        """Return whether the checkpoint `name` belongs to this run's history.

        It does if this run wrote it, or if an earlier run wrote it on the way to the checkpoint that this run resumes.
        """
        return run_of(name) == self.id or is_continued(name, self.start.origins)

    def replaces(self, other: Run) -> bool:
        """Return whether this run takes the place of the run `other` as the one to continue.

        Resuming twice from the same earlier run creates two branches of history. The branch that started later wins.
        """
        return bool(self.start.recipe.options) and self.id > other.id and bool(self.ancestors & other.ancestors)


@dataclass(frozen=True, slots=True)
class Deletions:
    """The checkpoints, and the records of earlier starts of the job, that a running job may delete from its store."""

    checkpoints: tuple[str, ...]
    spare: tuple[str, ...]  # only if space runs out, in this order
    starts: tuple[Start, ...]


class Runs:
    """The history of the runs in a checkpoint store, which decides what a job resumes from and may delete."""

    def __init__(self, entries: Iterable[Entry] = (), starts: Iterable[Start] = ()) -> None:
        self.entries = {entry.name: entry for entry in sorted(entries, key=lambda entry: age_of(entry.name))}
        self.starts = sorted(starts, key=lambda start: (start.run, start.generation))
        self._named = {name for start in self.starts if start.goes_back for name in start.origins[-1:]}
        self._returns = {start.run: start.returns for start in self.starts if start.returns}

    def run(self, start: Start) -> Run:
        """Return the run that began with `start`, with the usable checkpoints that it has written or inherited."""
        run = Run(start, ())
        order = {run_of(name): at for at, name in enumerate((*start.origins, start.run))}
        line = [entry for entry in self.entries.values() if run.contains(entry.name) and self._is_usable(entry, start)]
        return Run(start, tuple(sorted(line, key=lambda entry: order[entry.run])))

    def _is_usable(self, entry: Entry, start: Start) -> bool:
        is_left = any(is_beyond(entry.name, *limits) for limits in self._returns.get(entry.run, ()))
        is_accepted = entry.name in self._named and entry.name in start.origins
        return not entry.damage and (is_accepted or not (is_left or entry.trust is Trust.IN_DOUBT))

    @cached_property
    def _runs(self) -> list[Run]:
        """The job's runs, oldest first, except those that have neither written nor loaded a checkpoint."""
        writers = {entry.run for entry in self.entries.values()}
        starts = {
            start.run: start for start in self.starts if start.run in writers or self._counts_without_checkpoints(start)
        }
        for entry in self.entries.values():
            if (start := entry.start) is not None and (start.recipe.options or self._is_usable(entry, start)):
                known = starts.get(entry.run, start)  # the workers may have fallen back to an older origin
                starts[entry.run] = replace(known, origins=start.origins) if known.generation else start
        return [self.run(starts[run]) for run in sorted(starts)]

    def _counts_without_checkpoints(self, start: Start) -> bool:
        """Return whether a run that has written no checkpoint still belongs to the job's history.

        A run that started from scratch does not. A run that resumed from a checkpoint of the user's choice does. If the
        checkpoint was chosen automatically, the run counts only while its predecessor has no newer usable checkpoint.
        """
        if not start.origins or (origin := start.origins[-1]) in self._named:
            return bool(start.origins)
        later = (
            entry
            for entry in self.entries.values()
            if entry.run == run_of(origin) and age_of(entry.name) > age_of(origin)
        )
        return not any(
            self._is_usable(entry, start) and entry.summary.is_beginning and not entry.spoilt for entry in later
        )

    @cached_property
    def _leaves(self) -> list[Run]:
        continued = frozenset[str]().union(*(run.ancestors for run in self._runs))
        return [run for run in self._runs if run.id not in continued]

    @cached_property
    def _heads(self) -> list[Run]:
        return [run for run in self._leaves if not any(other.replaces(run) for other in self._leaves)]

    # ---------------------------------------------------------------- choosing

    @property
    def all(self) -> tuple[Run, ...]:
        """The runs (starts of the job) that have written or inherited a usable checkpoint, oldest first."""
        return tuple(run for run in self._runs if run.line)

    @property
    def head(self) -> Run | None:
        """The most recent run (start of the job), even if it has no checkpoint left to resume from."""
        return self._heads[-1] if self._heads else None

    @cached_property
    def _candidates(self) -> list[Run]:
        """The runs (starts of the job) from which the job may resume, sorted by the step that they have reached.

        The newest run is a candidate. If it started from scratch, so are earlier runs with the same script and options,
        because the user may have forgotten ``--resume``, for example after a power cut. The search stops at a run that
        has finished, because starting again after that is deliberate.
        """
        candidates = self._heads[-1:]
        if candidates and not (candidates[0].start.origins and candidates[0].start.recipe.options):
            for run in reversed(self._heads[:-1]):
                if run.has_finished:
                    break
                if run.start.recipe.is_same(candidates[0].start.recipe):
                    candidates.append(run)
        return sorted((run for run in candidates if run.line), key=lambda run: (run.step, run.id))

    @property
    def meant(self) -> Run | None:
        """The run (start of the job) whose checkpoints `orch` commands use if the user names none."""
        return self._candidates[-1] if self._candidates else None

    @property
    def next(self) -> Run | None:
        """The earlier run whose checkpoints the job would load if it resumed now, or None if no run can be resumed."""
        if not (resumable := [run for run in self._candidates if run.names]):
            return None
        *others, chosen = resumable
        equal = [run for run in others if _has_one_recipe(run) and _has_one_recipe(chosen)]
        return replace(chosen, fallbacks=tuple(name for run in equal for name in run.names if name not in chosen.names))

    @property
    def damaged(self) -> str:
        """An error message about a damaged or missing checkpoint of this job, or "" if there is no such checkpoint."""
        head = self.head
        for entry in self.entries.values():
            if head is None or head.line or head.contains(entry.name):
                if entry.damage:
                    return entry.damage
                if entry.start is not None and not self._is_usable(entry, entry.start):
                    return f"checkpoint {entry.name} may be damaged: {WHY_IN_DOUBT}"
        if head is None or head.line:
            return ""
        return f"checkpoint {head.start.origins[-1]} is gone, from which its run {head.id} has started"

    def passed_over(self, run: Run | None) -> str:
        """Return a message that explains why a resume skips the newest checkpoint of `run`, or "" if it does not."""
        if run is None:
            return ""
        newest = next((entry for entry in reversed(self.entries.values()) if run.contains(entry.name)), None)
        if newest is None or newest.name in run.names[-1:]:
            return ""
        if newest.damage:
            why = newest.damage
        elif not self._is_usable(newest, run.start):
            why = WHY_IN_DOUBT if newest.trust is Trust.IN_DOUBT else "the job has gone back to an earlier step"
        elif not newest.summary.is_beginning:
            why = WHY_NO_BEGINNING
        elif not newest.summary.is_finite:
            why = f"{newest.spoilt or 'a value'} is not finite"
        else:
            return ""  # an ancestor has written it on a host whose clock was ahead
        return PASSED_OVER.format(name=newest.name, why=why)

    @property
    def unfinished(self) -> list[Run]:
        """The runs that were interrupted and can still be resumed.

        A run is omitted if a later run has already resumed it or has taken its place.
        """
        return [run for run in self._heads if run.names and not run.has_finished]

    @property
    def discarded(self) -> list[Run]:
        """The unfinished runs that the user has abandoned by going back to a checkpoint of an earlier run.

        The checkpoints of the abandoned runs are not deleted.
        """
        return [run for run in self._leaves if run.own and not run.has_finished and run not in self._heads]

    def further_than(self, chosen: Run) -> Run | None:
        """Return the run with the highest step beyond that of `chosen`, the run to be resumed, or None.

        All unfinished runs are considered. If `chosen` has returned to an older checkpoint and has not written a new
        one yet, the run that it abandoned is considered, too.
        """
        related = (run for run in self.all if run.id in chosen.ancestors or chosen.replaces(run))
        left = [run for run in related if run.own and run.names and not chosen.own]
        others = [run for run in (*self.unfinished, *left[-1:]) if run.step > chosen.step]
        return max(others, key=lambda run: run.step, default=None)

    def recipes(self, run: Run) -> list[Recipe]:
        """Return every recorded version of a run's inputs, such as its script, seed and options.

        There may be several, because `orch update` changes the code. The version in the newest checkpoint is included.
        """
        written = [entry.start for entry in run.line[-1:] if entry.start is not None]
        return [
            start.recipe for start in (run.start, *written, *(record for record in self.starts if record.run == run.id))
        ]

    def of(self, recipe: Recipe, *, strictly: bool) -> Runs:
        """Return only the runs whose script and arguments match `recipe`. Several scripts may share one store.

        If no run matches and `strictly` is false, the arguments are ignored. If still no run matches, all are returned.
        """
        of_script = [run for run in self._runs if run.start.recipe.script == recipe.script]
        same = [run for run in of_script if run.start.recipe.args == recipe.args]
        chosen = Runs(self.entries.values(), self.starts)
        chosen._runs = same if same or strictly else of_script or self._runs
        return chosen

    def find(self, wanted: str) -> str | None:
        """Return the name of the checkpoint that the user's text `wanted` selects, or None if it selects none.

        `wanted` is a checkpoint name, a step number or "best". A step number is first looked up in the current run's
        history. Next come the checkpoints that the user has abandoned by resuming from an older one. Among those, the
        step must match exactly one.
        """
        if wanted in self.entries or (meant := self.meant) is None:
            return wanted if wanted in self.entries else None
        if wanted == "best":
            return meant.best
        at_step = [entry for entry in self.entries.values() if str(step_and_view(entry.name)[0]) == wanted]
        if on_line := [
            entry for entry in at_step if entry in meant.line or (entry.damage and meant.contains(entry.name))
        ]:
            return max(reversed(on_line), key=lambda entry: not entry.damage).name
        left = [entry for entry in at_step if entry.run in meant.ancestors and self._is_usable(entry, meant.start)]
        return left[0].name if len(left) == 1 else None

    def named(self, wanted: str) -> Run | None:
        """Return the run to resume when the user names a run id, a checkpoint, a step or "best", or None.

        If `wanted` selects a checkpoint, the result has only that one, so that the job cannot resume from another.
        """
        entry = self.entries.get(self.find(wanted) or "")
        if entry is not None and entry.start is not None and not entry.damage and entry.summary.is_beginning:
            return Run(entry.start, (entry,))
        return next((run for run in self._runs if run.id == wanted and run.names), None)

    # ---------------------------------------------------------------- deleting

    def reasons(self, run: Run | None) -> dict[str, Reason]:
        """Map the name of each checkpoint to the reason why it is kept while `run` is training.

        The run never deletes copies, final results, unreadable checkpoints, or the checkpoints of unrelated runs.
        """
        run = run or Run(Start(""), ())
        protected = self._protected(run)
        line = {entry.name for entry in run.line}
        roles = {run.best: Reason.BEST} | dict.fromkeys(run.names[-1:], Reason.RESUME)

        def reason(name: str) -> Reason:
            if name in line:
                return roles.get(name, Reason.RETENTION)
            return Reason.UNUSABLE if run.contains(name) else Reason.LEFT_BEHIND

        return {name: protected.get(name) or reason(name) for name in self.entries}

    def _protected(self, run: Run) -> dict[str, Reason]:
        """Return the checkpoints that `run` must never delete, as a mapping from name to reason.

        Examples are the checkpoints of unrelated runs, and those that the user has copied into the store.
        """
        others = [other for other in self._heads if other.id not in (run.id, *run.ancestors)]
        needed = {name for other in others for name in (*other.names[-1:], other.best)}
        protected: dict[str, Reason] = {}
        results = self._results(run)
        for name, entry in self.entries.items():
            if _is_copy(entry, run.start.place):
                protected[name] = Reason.COPY
            elif name in results:
                protected[name] = Reason.FINAL
            elif entry.start is None and entry.run != run.id:
                protected[name] = Reason.UNREADABLE
            elif name in needed or entry.run not in (run.id, *run.ancestors):
                protected[name] = Reason.OTHER_RUN
        return protected

    def _results(self, run: Run) -> set[str | None]:
        """Return the names of the final and the best checkpoint of each finished run, which `run` must not delete.

        There is one exception. If `run` just extends a finished run by more steps, the checkpoints of that finished run
        are only intermediate results, and are not listed.
        """
        finished = [other for other in self._runs if other.own and other.own[-1].is_final and other.id != run.id]
        kept = [
            ended for ended in finished if ended.own[-1].name in self._named or not run.contains(ended.own[-1].name)
        ]
        return {name for other in kept for name in (other.own[-1].name, other.best)}

    def deletions(self, run: Run, rule: retention.Rule, free: int | None, agreed_at: int | None) -> Deletions:
        """Return the checkpoints and metadata files that the running job `run` may delete now.

        `rule` has the user's retention settings. `free` is the store's free space in bytes, or None if unlimited.
        `agreed_at` is the step at which the members last found their states equal, or None if they do not compare them.
        """
        protected = self._protected(run)
        own_entries = run.own
        kept = retention.keep([entry.summary for entry in run.line], rule, free, agreed_at)
        line = {entry.name for entry in run.line}
        good = [entry for entry in own_entries if not entry.spoilt]
        newest = max((name for name in self.entries if run_of(name) == run.id), key=age_of, default="")

        def is_superseded(entry: Entry) -> bool:
            if entry.name in line:
                return entry.name not in kept.names
            if run.contains(entry.name):
                return entry.name != newest if entry.run == run.id else bool(own_entries)
            if entry.spoilt and any(not other.spoilt for other in run.line if other.run == entry.run):
                return bool(own_entries)  # the job has gone back to before its weights were spoilt
            return len(good) >= rule.last and entry.summary.step < good[-1].summary.step

        return Deletions(
            tuple(name for name, entry in self.entries.items() if name not in protected and is_superseded(entry)),
            tuple(checkpoint.name for checkpoint in kept.spare if checkpoint.name not in protected),
            tuple(start for start in self.starts if own_entries and start.run < run.id and not self._is_needed(start)),
        )

    def is_given_up(self, name: str, run: Run, writing: str) -> bool:
        """Return whether the incomplete checkpoint `name` is obsolete, so that its files can be deleted.

        `writing` is the checkpoint that `run` has just begun to write.
        """
        if run_of(name) == run.id:
            return age_of(name) < age_of(writing)
        replaced = {start.run for start in self.starts if run.replaces(Run(start, ()))}
        has_passed = any(step_and_view(name)[0] <= entry.summary.step for entry in run.own)
        return run.contains(name) or (run_of(name) in run.ancestors | replaced and has_passed)

    def _is_needed(self, start: Start) -> bool:
        """Return whether the file that records an earlier `start` of the job must be kept.

        It is kept while that run can be resumed or still has checkpoints. If the user named the checkpoint that it
        resumed from, the file is also kept while any of the run's predecessors has checkpoints.
        """
        runs = {start.run, *(map(run_of, start.origins) if start.goes_back else ())}
        is_waiting = any(run.id == start.run for run in self.unfinished)
        return is_waiting or any(entry.run in runs for entry in self.entries.values())


def after_failure(
    run: str, listed: Sequence[str], present: Collection[str], in_doubt: Collection[str], rollbacks: Sequence[Rollback]
) -> list[str]:
    """Return the checkpoints from which new workers of a running job may continue, with the preferred one last.

    `present` names the checkpoints in the store, and `listed` those that the leader knows. A checkpoint of an earlier
    run must be in both. A checkpoint of the current run only has to be in the store, because its writers may have died
    before they told the leader. It is skipped if it may be corrupted, or if a rollback has abandoned it.
    """
    own = [name for name in present if run_of(name) == run and not is_abandoned(name, rollbacks)]
    inherited = [name for name in listed if name in present and run_of(name) != run]
    return inherited + sorted({*own} - {*in_doubt}, key=age_of)


def before_difference(names: Sequence[str], agreed_at: int) -> str:
    """Return the checkpoint to roll back to after the members' training states have diverged, or "" if none fits.

    `agreed_at` is the last step at which the states were found equal. The result is the checkpoint in `names` with the
    highest step that does not exceed it.
    """
    good = [name for name in reversed(names) if step_and_view(name)[0] <= agreed_at]
    return max(good, key=lambda name: step_and_view(name)[0], default="")


def _is_copy(entry: Entry, place: str) -> bool:
    """Return whether a checkpoint was copied or moved into the store `place` instead of being written there."""
    return entry.is_copy or bool(place and entry.start is not None and entry.start.place not in ("", place))


def _has_one_recipe(run: Run) -> bool:
    """Return whether all steps in a run's history are known to have used the same script, seed and options.

    A resume or a code update may change them. Runs of earlier releases are assumed to have kept them.
    """
    return not (run.start.recipe.options and (run.start.origins or run.start.generation))
