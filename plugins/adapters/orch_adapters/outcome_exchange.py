"""The transfer of each shard's loss, results and variable changes to all workers, together with the gradients."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from orch_adapters.collectives.calls import Broadcast, Collectives
from orch_runtime.api.training import Carried, Run, adapter_session
from orch_runtime.api.trials import Evidence, Outcome, Piece, Unmerged, graph_checksum
from orch_runtime.api.variables import SENT_BYTES, UNSENDABLE, can_send

PLAIN_DATA = f"keep it to numbers, tensors, lists and dicts of at most {SENT_BYTES >> 20} MiB"
UNSENT = (
    "{name} cannot be sent to other workers, so it would be missing or cover only a part of the batch: " + PLAIN_DATA
)


class ShardReport(NamedTuple):
    """The losses, results and variable changes of one shard's pass, which all workers receive with the gradients.

    The report is sent as a plain tuple.
    """

    weight: float  # of the pass in the mean gradient
    rows: Sequence[Any]  # for each piece: its micro-batch, loss, results, changes and counts
    graphs: list[int]  # the checksums of the losses' autograd graphs
    iterators: str  # the names of the script's iterators that have advanced
    broadcasts: Sequence[Broadcast]  # that could not be delivered


class OutcomeExchange:
    """The sender and receiver of each shard's loss, results and changes to the script's variables.

    Attributes:
        losses: For each shard of the latest step, the loss on its first micro-batch, or None if there was no loss.
    """

    def __init__(self, run: Run, advanced_iterators: Callable[[], str], collectives: Collectives) -> None:
        self._run = run
        self._session = adapter_session(run)
        self._advanced_iterators = advanced_iterators
        self._collectives = collectives
        self.losses: Sequence[float | None] = ()
        self._graphs: set[int] = set()
        self._carried: Carried | None = None

    def begin(self) -> None:
        """Reserve a field in every gradient exchange for each shard's loss, results and variable changes."""
        self._carried = self._run.carry(outcomes=None)

    def open_step(self) -> None:
        """Start a new step by discarding the checksums that :meth:`note_loss` has recorded for earlier losses."""
        self._graphs = set()

    def note_loss(self, loss: Tensor) -> None:
        """Record a checksum of the autograd graph of `loss`. Call this before `backward()`.

        The checksum lets orch notice when the script starts to compute its loss in a different way.
        """
        self._graphs.add(graph_checksum(loss))

    def send(self, pieces: Sequence[Piece], outcomes: Sequence[Outcome], weight: float, log_scale: float = 1.0) -> None:
        """Queue the current pass's losses, results and variable changes, to be sent to all workers with the gradients.

        The pass's loss is also multiplied by `log_scale` and logged as the metric "loss".
        """
        assert self._carried is not None
        losses = [
            None if outcome.loss is None else outcome.loss * piece.scale
            for piece, outcome in zip(pieces, outcomes, strict=True)
        ]
        if any(loss is not None for loss in losses):
            self._run.log(loss=log_scale * sum(filter(None, losses)))
        rows = [
            (piece.micro_batch, loss, self._sendable(outcome.results), outcome.changes, dict(outcome.counts))
            for piece, loss, outcome in zip(pieces, losses, outcomes, strict=True)
        ]
        broadcasts = [*self._collectives.broadcasts]
        self._carried.outcomes = weight, rows, sorted(self._graphs), self._advanced_iterators(), broadcasts
        self._graphs = set()

    def take_reports(self) -> list[ShardReport]:
        """Return the losses, results and variable changes that all shards have sent with their gradients.

        Also clear the values that this worker has attached to its gradients, so that they are not sent again.
        """
        assert self._carried is not None
        reports = [ShardReport(*shard["outcomes"]) for shard in self._carried if shard["outcomes"] is not None]
        self.losses = [shard["outcomes"] and shard["outcomes"][1][0][1] for shard in self._carried]
        self._carried.outcomes = None
        return reports

    def unpack(self, reports: Sequence[ShardReport], evidence: Evidence) -> dict[int, list[Outcome]]:
        """Convert the shards' `reports` into a dictionary from each micro-batch's index to the results of its parts.

        Each loss is scaled by the weight that its shard has in the mean gradient.

        The reports also contain checksums of the losses' autograd graphs. These are added to `evidence`, the findings
        on whether batches can be split, so that orch notices when the script computes its loss in a new way.
        """
        total = sum(report.weight for report in reports)
        parts: dict[int, list[Outcome]] = defaultdict(list)
        for weight, rows, graphs, *_ in reports:
            evidence.add_graphs(graphs)
            for number, loss, results, *rest in rows:
                weighted = loss if loss is None or weight == total else loss * weight / total if weight else 0.0
                parts[number].append(Outcome(weighted, self._with_stand_ins(results), *rest))
        return parts

    def _sendable(self, results: Mapping[str, Any]) -> dict[str, Any]:
        return {name: value if can_send(value, SENT_BYTES) else UNSENDABLE for name, value in results.items()}

    def _with_stand_ins(self, results: dict[str, Any]) -> dict[str, Any]:
        """Return `results` with a stand-in for each value that could not be sent. Its first use ends the job."""
        unsent = (name for name, value in results.items() if isinstance(value, str) and value == UNSENDABLE)
        return results | {name: Unmerged(partial(self._session.refuse, UNSENT.format(name=name))) for name in unsent}
