"""The merging of what the body of a loop over ``run.evaluate`` leaves in the script's variables, such as totals.

Each shard's batches begin with the same variables, and their changes are combined as if they had run in order. How they
combine is learned by comparing: while a value has no rule, every worker repeats the evaluation undivided.

Workers may learn different things, because a script may reset a total on one of them only. Each may repeat an
evaluation alone, but all must stop dividing it together. So a worker that finds no rule says so in its next message.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from copy import replace
from typing import Any, NoReturn

from orch_core.contracts.ids import Shard
from orch_runtime.worker.loops.loop_site import NOTHING, SHAPE, LoopSite, Observation, dtypes_of, unsent_names
from orch_runtime.worker.loops.shard_message import ShardMessage
from orch_runtime.worker.loops.shard_outcomes import differing_starts, starts_of
from orch_runtime.worker.loops.whole_batch import WholeBatch
from orch_runtime.worker.trials import merge_rules, outcomes, value_merger
from orch_runtime.worker.trials.constant_randomness import EXACT
from orch_runtime.worker.trials.merge_rules import LAST, SEQUENCE_RULES, Parts
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.later_values import Callers
from orch_runtime.worker.variables.object_changes import APPEND, Snapshot
from orch_runtime.worker.variables.pass_variables import undoable
from orch_runtime.worker.variables.variable_table import shown


class _NoRule(Exception):
    """Raised if the known rules do not determine a merged value."""


class EvaluationValues:
    """The script's values in one evaluation, whose loop is `site`."""

    def __init__(self, whole_batch: WholeBatch, site: LoopSite) -> None:
        self._whole_batch = whole_batch
        self._findings = whole_batch.findings
        self.site = site
        self._observed = NOTHING
        self._parts: list[Outcome] = []

    @property
    def can_divide(self) -> bool:
        """Whether the workers may divide the batches. Without a `for` statement, orch cannot see the values."""
        return self.site.body is not None and not self._findings[self.site.name].is_undivided

    @property
    def has_values(self) -> bool:
        """Whether the script may need the loop's body to run, and not only the means of what it logs."""
        return not self.can_divide or bool(self._findings[self.site.name].verified)

    def begin_pass(self) -> None:
        self.site.variables.begin()

    def end_pass(self, shard: Shard) -> None:
        """Queue what the batches of `shard` have computed for all workers, and undo it."""
        self._observed = observed = self._observe(self._whole_batch.limit_bytes)
        self.site.variables.undo(undoable(observed.changed))
        unsent = {shown(path): {SHAPE: None} for path in observed.created}  # which keeps the evaluation undivided
        results = {**observed.outcome.results, **unsent}
        outcome = replace(observed.outcome, results=results) if results or observed.outcome.changes else None
        message = ShardMessage(self._whole_batch.parts_of(outcome, 1), dtypes_of(observed.places))
        paths = {*observed.outcome.changes, *self.site.variables.objects.changing}  # a maximum may change elsewhere
        message.starts = starts_of(paths, self.site.variables.start)
        message.is_due = self._findings[self.site.name].lacks_rule
        self._whole_batch.send(shard, message)

    def _observe(self, limit_bytes: int) -> Observation:
        assert self.site.body is not None
        return self.site.observe(Callers(self.site.body.frame, ()), limit_bytes)

    def merge(self) -> bool:
        """Give the script the merged values, or return False if :meth:`learn` must see an undivided evaluation."""
        messages = self._whole_batch.received().values()
        self._parts = [part for message in messages for part in message.parts]
        if any(message.is_due for message in messages):
            self._findings[self.site.name] = replace(self._findings[self.site.name], is_undivided=True)
        elif not (self._parts or any(message.starts for message in messages)):
            return True
        self._findings.has_merged = True
        objects = self.site.variables.objects
        objects.changing.update(path for part in self._parts for path in part.changes)
        start = Snapshot(objects)
        own_starts = starts_of(objects.changing, start)  # this worker may have had no batch
        is_apart = differing_starts([own_starts, *(message.starts for message in messages)])
        sequence = None if is_apart else self._in_sequence(start)
        if not all(self._whole_batch.trials.mesh.ranks.gather("the end of an evaluation", sequence is not None)):
            return False  # the processes of a sharded model can only repeat it together
        assert sequence is not None
        for part in sequence:
            object_changes.apply(start.table, part.changes)
        results = {name: value for part in self._parts for name, value in part.results.items()}
        dtypes = {name: dtype for message in messages for name, dtype in message.dtypes.items()}
        self.site.assign(results, dtypes, self._observed.places, self._whole_batch.device())
        return True

    def _in_sequence(self, start: Snapshot) -> Sequence[Outcome] | None:
        """Return the shards' changes as if they had run in order from `start`, or None if a rule is missing."""
        evidence = self._findings[self.site.name]
        is_verified = all(not unsent_names(part) and _names(part) <= {*evidence.verified} for part in self._parts)
        if evidence.lacks_rule or evidence.is_undivided or not is_verified:
            return None
        rules = outcomes.with_declared(evidence.sequence_rules, outcomes.declared_rules(start.table)[1])
        merge = functools.partial(value_merger.merged, rules=rules, otherwise=_no_rule, needs_agreement=True)
        try:
            return outcomes.in_sequence(self._parts, start, merge)
        except _NoRule:
            return None

    def learn(self) -> None:
        """Compare the values of the undivided evaluation that has just ended with those of the shards."""
        variables = self.site.variables
        whole = self._observe(self._whole_batch.limit_bytes * len(self._parts)).outcome
        variables.is_open = False
        known = self._findings[self.site.name]
        rules = dict(known.sequence_rules)
        names = _names(whole).union(*map(_names, self._parts))
        fits = _names(whole) <= set[str]().union(*map(_names, self._parts)) and not any(map(unsent_names, self._parts))
        for parts, value, candidates in _comparisons(self._parts, whole, variables.start) if fits else ():
            for name, fitting in merge_rules.matching(parts, value, candidates, EXACT, {}):
                if len(parts.values) > 1:
                    fitting = rules[name] = [rule for rule in rules.get(name, fitting) if rule in fitting]
                fits = fits and bool(fitting)
        verified = sorted({*known.verified, *names})
        lacks_rule = known.lacks_rule or not fits
        self._findings[self.site.name] = replace(known, sequence_rules=rules, verified=verified, lacks_rule=lacks_rule)


def _comparisons(
    parts: Sequence[Outcome], whole: Outcome, start: Snapshot
) -> Iterator[tuple[Parts, Any, Sequence[str]]]:
    """Yield the shards' versions of each value, its version in the undivided evaluation, and the rules to try."""
    last: Mapping[str, Any] = {name: value for part in parts for name, value in part.results.items()}
    yield from ((Parts(name, [value], None, ()), whole.results.get(name), [LAST]) for name, value in last.items())
    for path in dict.fromkeys(path for part in parts for path in part.changes):
        operations, values = zip(*(part.changes[path] for part in parts if path in part.changes), strict=True)
        before = start.before(path)
        expected = outcomes.value_in(whole, path, operations[0], before)
        if {*operations} == {APPEND}:
            yield Parts(shown(path), [[item for items in values for item in items]], None, ()), expected, [LAST]
        else:
            yield Parts(shown(path), values, before, ()), expected, () if APPEND in operations else SEQUENCE_RULES


def _names(outcome: Outcome) -> set[str]:
    return {*outcome.results, *map(shown, outcome.changes)}


def _no_rule(parts: Parts) -> NoReturn:
    raise _NoRule(parts.name)
