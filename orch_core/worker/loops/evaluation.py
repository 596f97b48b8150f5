"""``run.evaluate``: the workers split a data set between them, and all of them get the means.

Batches are dealt to workers like shards, in an exchange that does not count as a step, and only the sums of logged
values are sent. So after a death only the batches that the dead worker had not reported are computed again, and the
means are exact. Buffers and generators are restored afterwards. The protocol counts the exchange as a step, so
followers, deaths and views need no rules of their own for it.

Before the first step, after the last one, and on a worker that has just joined there is no exchange: there each worker
evaluates the whole data set.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from orch_core.contracts.ids import Shard
from orch_core.worker import accelerator
from orch_core.worker.data.loader import Loader
from orch_core.worker.seeds import Generators, seed_all, seed_of
from orch_core.worker.state.carried import Values
from orch_core.worker.step.logged_totals import Totals

if TYPE_CHECKING:
    from orch_core.worker.loops.loops import Loops

WHOLE = Shard(0)  # a batch is not cut


class Evaluation:
    """``for x, y in run.evaluate(dataset, 256)``: this worker's batches. :attr:`means` are those of all samples."""

    def __init__(self, loops: "Loops", loader: Loader) -> None:
        self._loops = loops
        self._loader = loader
        self._means: Mapping[str, float] | None = None

    def __len__(self) -> int:
        """Batches in the whole data set."""
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self._means = None
        return self._loops.evaluate(self)

    @property
    def means(self) -> Mapping[str, float]:
        """Of what `run.log` was given, over all samples; the same bits on every worker."""
        self._loops.check()
        if self._means is None:
            raise self._loops.wrong(
                "means of run.evaluate() before its end: loop over it first, and read them after it"
            )
        return self._means

    def go_through(self) -> Iterator[Any]:
        """The batches that the script's loop gets. Called by :class:`Loops`."""
        loops, loader = self._loops, self._loader
        steps, before, before_there = loops.steps, Generators.now(), accelerator.generator_state()
        loader.begin(0)
        try:
            known = steps.epoch.recall()
            if known is None and loops.in_epochs and steps.begin_evaluation(loader.order.checksum, loader.order.usual):
                loops.partial_values.check_loop("run.evaluate()")
                for shard in steps.run_step():
                    totals, shards = Totals(), steps.cursor.shards
                    first, last = (len(loader) * at // shards for at in (shard, shard + 1))
                    yield from self._batches(shard, range(first, last), totals)
                    steps.end_evaluated(shard, totals)
                known = steps.evaluated
            elif known is None:
                totals = Totals()
                yield from self._batches(WHOLE, range(len(loader)), totals)
                known = totals.means
                if loops.in_epochs:
                    steps.remember(known)
                else:
                    steps.show_evaluated(known)
            self._means = {name: float(value) for name, value in known.items()}
        finally:
            loader.close()
            steps.carried.leave()
            before.put_back()
            accelerator.set_generator_state(before_there)

    def _batches(self, shard: Shard, batches: range, totals: Totals) -> Iterator[Any]:
        loops, loader, carried = self._loops, self._loader, self._loops.steps.carried
        values: Values = {}
        size = loader.order.usual
        for batch in batches:
            ahead = range(batch, min(batch + loader.ahead, batches.stop))
            loader.expect([(size * index, WHOLE) for index in ahead], 1)
            task = loader.task(size * batch, 1, WHOLE)
            said = loops.begin_pass(shard, task.samples)
            seed_all(seed_of("evaluation", loops.seed, batch))
            carried.begin(values)
            yield loader.load(task)
            loops.check()
            values = {**values, **carried.end()}
            totals.log(said.logged, len(task.samples) if said.weight is None else said.weight)
            loops.end_pass()
