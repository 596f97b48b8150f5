"""The passes of a step in a script's own loop, after which every worker has the values of the whole batch."""

import time
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any, Self

from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.internals.loop_body import TWO_LOADERS
from orch_runtime.worker.loops.loop_site import NOTHING, LoopSite
from orch_runtime.worker.loops.passes import Passes
from orch_runtime.worker.variables.iterator_positions import advanced, idle_iterators
from orch_runtime.worker.variables.later_values import Callers, Place
from orch_runtime.worker.variables.pass_variables import undoable
from orch_runtime.worker.variables.variable_table import Path, shown

ADVANCED = (
    "the loop at {where} advances the iterator {name} once for each shard, so the result would depend on which worker "
    f"computes what: read it after loss.backward(), or use run.step. {TWO_LOADERS}"
)


class MergedPasses(Passes):
    """The passes of one step. Call :meth:`in_loop`, :meth:`observe` before each :meth:`end`, and :meth:`merge`.

    Attributes:
        observed: What the latest pass has computed.
    """

    site: LoopSite
    observed = NOTHING
    _iterators: Mapping[Path, object]  # their positions before the pass, in the steps that check them

    def in_loop(self, site: LoopSite) -> Self:
        self.site = site
        self._whole_batch = self._context.whole_batch
        self._whole_batch.begin_batch()
        self._earlier_totals = dict(self._steps.epoch.totals.rows)
        return self

    @property
    def is_rehearsal(self) -> bool:
        """Whether the results of the latest pass are discarded."""
        return self._steps.work.task is not None and self._steps.work.task.rehearsal

    @property
    def is_trial_due(self) -> bool:
        """Whether the step needs a trial before this worker's next pass. A joiner that only follows needs none."""
        is_following = self._steps.work.members_cursor is not None or self.is_rehearsal
        return not is_following and self._whole_batch.is_trial_due(self.site, self._loader)

    def run_trial(self) -> None:
        """Test how the batch's shards combine. Raises LoopError if they cannot give its gradient."""
        with self._context.outputs.in_trial():
            self._whole_batch.run_trial(self.site, self._loader, self.start)
        self._steps.work.began = time.perf_counter()  # the trial says nothing about this worker's speed

    def _load(self, task: ShardSamples, *, spare: bool = False, late: bool = False) -> Any:
        data = super()._load(task, spare=spare, late=late)
        self.observed = NOTHING
        self.site.variables.begin()
        is_checked = self._whole_batch.is_divided and (not self.start or self.step.bit_count() <= 1)
        self._iterators = idle_iterators(self.site.variables.start.table) if is_checked else {}
        self._context.tracking.pass_variables = self.site.variables
        self._whole_batch.begin_pass(self.site, data)
        return data

    def observe(self, callers: Callers | None, places: Mapping[str, Place] | None = None) -> None:
        """Read the values of the pass, whose last statement `callers` are running. `places` saves their search."""
        self.observed = self.site.observe(callers, self._whole_batch.limit_bytes, places=places)

    def forget(self) -> None:
        """Reset the variables that an unfinished pass has changed, if there is one."""
        if self.site.variables.is_open:
            self.observe(None)
            self._undo()

    def _undo(self) -> None:
        changed = self.observed.changed
        self.site.variables.undo(undoable(changed) if changed else ())

    def drop(self) -> None:
        self.forget()
        super().drop()

    def abandon(self) -> None:
        self.site.variables.is_open = False  # what the script has set before its `break` stays
        super().abandon()

    def _send_values(self, task: ShardSamples) -> None:
        if self._iterators and (paths := advanced(self.site.variables.start.table, self._iterators)):
            raise self._context.guard.wrong(ADVANCED.format(where=self.site.where, name=shown(paths[0])))
        self._undo()
        self._context.current_pass.last_merged = self._context.current_pass.report
        self._whole_batch.end_pass(self.site, self.observed, self._loader, task, is_first=not self._bounds[task.shard])

    def merge(self, places: Mapping[str, Place], *, is_own: bool) -> Callable[[Mapping[str, Place]], None]:
        """Give the script the batch's values, once the step is applied. See :meth:`WholeBatch.merge`."""
        self.observed = NOTHING  # which refers to the pass's tensors
        self._context.tracking.end_passes()
        sizes = [stop - start for start, stop in pairwise(self._bounds)]
        assign = self._whole_batch.merge(self.site, self._loader, sizes, places, is_own=is_own)
        if self._whole_batch.findings[self.site.name].has_found_weights:
            self._count_by_samples()
        return assign

    def _count_by_samples(self) -> None:
        """Give the step's logged values the weight in the epoch's means that they have in one process: its samples."""
        rows = self._steps.epoch.totals.rows
        size = self._bounds[-1]
        for name, mean in self._steps.history.means.items():
            total, weight = self._earlier_totals.get(name, (0.0, 0.0))
            if name in rows and rows[name][1] != weight:  # a skipped step does not count
                rows[name] = total + mean * size, weight + size
