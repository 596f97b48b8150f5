"""The findings of trials about the loops of a script for orch's own API. They are part of the training state."""

import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, cast

from orch_runtime.worker.trials.evidence import Evidence
from orch_runtime.worker.trials.merge_rules import MEAN, SAMPLES, SUM
from orch_runtime.worker.variables.variable_table import Path

WEIGHED = "run.weigh()"  # the count that the script gives itself
SHAPES_KEPT = 256


@dataclass
class LoopEvidence(Evidence):
    """The findings for one loop. `split` lists the ways to weight its shards' gradients, the preferred one first.

    Attributes:
        per_sample: For each of the loss's divisors, its value for one sample, if the first trial found it proportional
            to the samples. Dividing by this keeps the bits of a plain mean over samples.
        failures: The trials in a row that have contradicted the earlier ones.
        is_weighed: Whether the loop calls ``run.weigh``.
        is_per_shard: Whether the loss is taken to be that of a shard: the script says so, or fails on more.
        verified: For an evaluation, the values whose merging has been compared with an undivided one.
        lacks_rule: Whether this worker has found a value that it cannot merge. Other workers may not have.
        is_undivided: Whether every worker must run the whole evaluation, because some value cannot be merged.
        run: The run of the job, and the version of its code, that has made the latest trial.
    """

    whole: list[str] = field(default_factory=lambda: [SAMPLES])
    split: list[str] = field(default_factory=lambda: [SAMPLES])
    per_sample: dict[str, float] = field(default_factory=dict)
    failures: int = 0
    is_weighed: bool = False
    is_per_shard: bool = False
    verified: list[str] = field(default_factory=list)
    lacks_rule: bool = False
    is_undivided: bool = False
    run: str = ""

    @property
    def weighting(self) -> tuple[str, float]:
        """The count by which the gradients are weighted, and its value for one sample."""
        return self.split[0], self.per_sample.get(self.split[0], 1.0)

    @property
    def weighting_checksum(self) -> int:
        """A nonzero number on which all shards of a step must agree.

        A worker without memory for its trial weights by samples, which suits every count that is a multiple of them.
        """
        return zlib.crc32(repr(SAMPLES if SAMPLES in self.split else self.weighting).encode()) or 1

    @property
    def has_found_weights(self) -> bool:
        """Whether the shards are weighted by something else than samples, which the script has not given itself."""
        return SAMPLES not in self.split and not self.is_weighed

    @cached_property
    def counts_in_use(self) -> frozenset[str]:
        """The names of the counts that every pass must read, for its gradient or for its values."""
        means = (next((rule for rule in rules if rule.startswith(MEAN)), MEAN) for rules in self.part_rules.values())
        return frozenset({self.split[0], *(mean.removeprefix(MEAN) for mean in means)} - {"", SAMPLES, SUM, WEIGHED})

    @cached_property
    def extremes(self) -> frozenset[str]:
        """The names of the values whose rule is the maximum or the minimum of the parts."""
        return frozenset(name for name, rules in self.part_rules.items() if rules and rules[0] in ("max", "min"))

    @cached_property
    def _known_shapes(self) -> dict[tuple[Any, ...], Any]:
        """A cache of what these rules make of shapes. Most loops read a size in every step, and it rarely changes."""
        return {}

    def about_shapes[T](self, key: tuple[Any, ...], compute: Callable[[], T]) -> T:
        """Return the result of `compute`, which may depend only on these rules and on the shapes in `key`."""
        if key not in self._known_shapes:
            if len(self._known_shapes) >= SHAPES_KEPT:
                self._known_shapes.clear()
            self._known_shapes[key] = compute()
        return cast(T, self._known_shapes[key])

    def rules(self, *, is_sequence: bool) -> dict[str, list[str]]:
        """Return the rules for the values of consecutive micro-batches, or for those of the parts of a batch."""
        return self.sequence_rules if is_sequence else self.part_rules

    def with_rules(self, rules: dict[str, list[str]], *, is_sequence: bool) -> LoopEvidence:
        return replace(self, sequence_rules=rules) if is_sequence else replace(self, part_rules=rules)

    def changes_from(self, earlier: LoopEvidence) -> dict[str, Any]:
        """Return the fields that differ from those of `earlier`, as plain data."""
        return {name: value for name, value in asdict(self).items() if value != getattr(earlier, name)}


class Findings:
    """The findings for each loop of the script, by a name that depends on the loop's source.

    Attributes:
        has_trained: Whether a release with trials has made a step. A checkpoint of an earlier release leaves it false.
        has_merged: Whether the script has been given any value of a whole batch or evaluation.
        changing: For each loop, the variables that its passes are known to change. Only a trial reveals some changes,
            such as those inside a large array, and a joiner has had none.
    """

    changes_in_passes = False
    may_differ = True  # from those of a run with the same results, for example because a resume adds a trial

    def __init__(self) -> None:
        self._loops: dict[str, LoopEvidence] = {}
        self.has_trained = self.has_merged = False
        self.changing: defaultdict[str, set[Path]] = defaultdict(set)

    def __getitem__(self, loop: str) -> LoopEvidence:
        return self._loops.get(loop) or LoopEvidence()

    def __setitem__(self, loop: str, evidence: LoopEvidence) -> None:
        self._loops[loop] = evidence

    def __iter__(self) -> Iterator[str]:
        return iter(self._loops)

    def state_dict(self) -> dict[str, Any]:
        loops = {loop: asdict(evidence) for loop, evidence in sorted(self._loops.items())}
        changing = {loop: {*paths} for loop, paths in sorted(self.changing.items())}
        return {"loops": loops, "changing": changing, "has_trained": self.has_trained, "has_merged": self.has_merged}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._loops = {loop: LoopEvidence(**fields) for loop, fields in state["loops"].items()}
        for loop, paths in state["changing"].items():
            self.changing[loop].update(paths)  # in place, because a running loop has this set
        self.has_trained = state["has_trained"]
        self.has_merged = state["has_merged"]
