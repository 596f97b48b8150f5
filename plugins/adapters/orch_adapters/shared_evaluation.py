"""Distribution of evaluation batches among the workers, so that each worker evaluates only some of them.

The evaluation code may have side effects, such as updating a metric. Batches are distributed only if orch can reproduce
all of these effects on every worker. Otherwise each worker evaluates all batches.
"""

import functools
import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from orch_adapters.rank_dependence import RankAttributes, interrupted_at, write_calls
from orch_adapters.training import Training
from orch_runtime.api.training import AdapterSession, NamedBuffer
from orch_runtime.api.trials import LAST, Outcome, declared_rules, in_sequence, merge
from orch_runtime.api.variables import (
    APPEND,
    COPIED_BYTES,
    SENT_BYTES,
    UNSENDABLE,
    Changes,
    Path,
    Saved,
    Snapshot,
    Table,
    can_send,
    detached,
    sendable,
    set_aside,
    shown,
)

RANGES = 4  # of batches for each shard, so that little is computed again after a death
FIRST_COPIED_BYTES = 64 << 20  # for the first batch, after which a step that cannot be shared has to be undone
UNSHARED = "every worker evaluates all batches"  # the name of a decision, which outlasts a return to a checkpoint
MAIN_WRITES = (
    "orch: the evaluation step writes or prints only on the main worker, which has evaluated only a part of the "
    "batches at step {step}. From now on every worker evaluates all batches"
)

Range = tuple[list[tuple[dict[str, Any], Changes]], bool, list[bool]]  # batches, on the main worker?, has each written?


def share(
    training: Training,
    loader: Any,
    batches: Sequence[Sequence[int]],
    evaluate: Callable[[Any, int], Mapping[str, Any]],
    lists: Collection[Path] = (),
    rank_attributes: RankAttributes | None = None,
) -> list[Outcome] | None:
    """Distribute evaluation batches among the workers, and give every worker the results and side effects of all.

    Args:
        loader: The script's DataLoader.
        batches: The sample indices of each batch.
        evaluate: A function that takes a batch's inputs and its index in `batches`, and returns its results.
        lists: The paths of dictionaries among the script's variables. `evaluate` may append to the lists in them.
        rank_attributes: The framework's attributes that reveal a worker's rank.

    Returns:
        The results and variable changes of each batch. Pass each item to :meth:`Training.apply` to make its changes.
        The result is None if `batches` is empty, or if the evaluation cannot be distributed. It cannot be distributed
        if `evaluate` reads its rank, returns something that cannot be sent, or changes anything other than `lists` and
        torchmetrics objects. Its changes are then undone, and from now on every worker must evaluate all batches.
    """
    if not training.shares_evaluations or not batches or training.session.decisions.get(UNSHARED):
        return None
    count = min(len(batches), RANGES * training.run.shards)
    edges = [len(batches) * index // count for index in range(count + 1)]

    @functools.cache  # one copy serves all batches, until one of them changes a buffer
    def saved_buffers() -> list[tuple[NamedBuffer, Saved, Tensor]]:
        return [
            (buffer, Saved(buffer.tensor, 0), set_aside(buffer.tensor)) for buffer in training.session.prepared.buffers
        ]

    def evaluate_range(index: int) -> Range | None:
        numbers = range(edges[index], edges[index + 1])
        evaluated = []
        wrote = []
        buffers = saved_buffers()
        for number, inputs in zip(numbers, load(loader, [batches[number] for number in numbers]), strict=True):
            before = Snapshot(training.objects, COPIED_BYTES if number > numbers.start else FIRST_COPIED_BYTES)
            writes = write_calls()
            with interrupted_at(rank_attributes or {}) as asked:
                results = detached(dict(evaluate(inputs, number)))
            wrote.append(write_calls() > writes)
            changed = sendable(before.changes(), SENT_BYTES)
            training.stand_ins.restore(before, changed)
            if asked or not (can_send(results, math.inf) and _is_known(before.table, changed, lists)):
                break
            evaluated.append((results, changed))
        moved = [
            (buffer, copy) for buffer, saved, copy in buffers if not (buffer.tensor is saved.value and saved.is_intact)
        ]
        for buffer, copy in moved:
            buffer.put(copy)
            saved_buffers.cache_clear()
        return None if moved or len(evaluated) < len(numbers) else (evaluated, training.run.is_main, wrote)

    training.is_sharing_evaluation = True
    ranges = [result for result in training.run.map(evaluate_range, range(count)) if result is not None]
    training.is_sharing_evaluation = False
    if len(ranges) < count:
        training.shares_evaluations = False
        return None
    if _only_main_writes(ranges):
        training.shares_evaluations = False
        if training.run.is_main:
            _complete_output(training.session)
    start = Snapshot(training.objects)
    rules = declared_rules(start.table)[1]
    batch_outcomes = [Outcome(None, *row) for rows, _, _ in ranges for row in rows]
    return in_sequence(batch_outcomes, start, lambda parts: merge(parts, rules, [LAST], lambda _: None))


def load(loader: Any, batches: Sequence[Sequence[int]]) -> Iterator[Any]:
    """Yield the batches with the given sample indices from a DataLoader's data set, collated as the loader would."""
    processes = loader.num_workers if len(batches) > 1 else 0
    options = {"collate_fn": loader.collate_fn, "worker_init_fn": loader.worker_init_fn}
    return iter(DataLoader(loader.dataset, batch_sampler=[*map(list, batches)], num_workers=processes, **options))


def _complete_output(session: AdapterSession) -> None:
    """Let the job repeat this evaluation unshared, if the main worker's partial output may have gone to a file."""
    step = session.steps_applied
    print(MAIN_WRITES.format(step=step), file=sys.stderr, flush=True)
    if files := session.outputs.main_only_files(unwatched=False):
        session.decisions.decide(UNSHARED, True)
        session.repeat_main_code(step, files)


def _only_main_writes(ranges: Sequence[Range]) -> bool:
    """Return whether evaluation batches have written output on the main worker (rank 0), but on no other worker.

    This suggests that the evaluation code depends on the rank. Output from just one batch does not count, because it
    may be a one-time warning.
    """
    of_main = [has_written for _, is_main, wrote in ranges if is_main for has_written in wrote]
    of_others = [has_written for _, is_main, wrote in ranges if not is_main for has_written in wrote]
    return sum(of_main) > 1 and bool(of_others) and not any(of_others)


def _is_known(table: Table, changed: Changes, lists: Collection[Path]) -> bool:
    rules = declared_rules(table)[1]

    def is_known(path: Path, operation: str, value: Any) -> bool:
        if operation == APPEND:
            return path[:-1] in lists or path[:-1] in table.metrics
        is_cleared_cache = path[:-1] in table.metrics and path[-1] == "_computed" and value is None
        return is_cleared_cache or (shown(path) in rules and operation != UNSENDABLE)

    return all(is_known(path, *change) for path, change in changed.items())
