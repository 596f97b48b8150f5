"""What TRL's trainers collect beside the loss: means for each micro-batch, and a count of tokens.

Each pass hands its own on with :meth:`Run.carry`. So every worker logs those of the whole batch, also one that has run
no pass, and nothing is missing after a death.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from orch_core import Run
from orch_integration_transformers.batches import Piece

TOKENS = "num_tokens"  # since training began


class Collected:
    changes_in_passes = False

    def __init__(self, trainer: Any, run: Run) -> None:
        self._trainer, self._run = trainer, run
        self._carried = run.carry(collected=[])
        run.keep(collected=self)

    @contextmanager
    def of(self, piece: Piece) -> Iterator[None]:
        """In a pass, while that piece is computed."""
        trainer, step = self._trainer, self._run.step
        items = trainer._get_num_items_in_batch([piece.inputs], trainer.args.device)
        with trainer._without_metrics() as found:
            yield
        means = {name: sum(values) / len(values) for name, values in found.items() if values}
        row = step, piece.number, piece.share if items is None else max(1, int(items)), means
        self._carried.collected = [*(one for one in self._carried.collected if one[0] == step), row]

    def add(self) -> None:
        """After the passes."""
        trainer, kept = self._trainer, self._trainer._metrics["train"]
        parts: dict[tuple[int, str], list[tuple[float, float]]] = defaultdict(list)
        for step, number, weight, means in (row for shard in self._carried for row in shard["collected"]):
            for name, mean in means.items() if step == self._run.step else ():
                parts[number, name].append((weight, mean))
        before = getattr(trainer, "_total_train_tokens", 0)
        for (_, name), found in parts.items():
            if name == TOKENS:
                trainer._total_train_tokens += sum(round(total) - before for _, total in found)
                kept[name] = [trainer._total_train_tokens]
            else:
                kept[name].append(sum(weight * mean for weight, mean in found) / sum(weight for weight, _ in found))

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {"means": dict(trainer._metrics["train"]), "tokens": getattr(trainer, "_total_train_tokens", 0)}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._trainer._metrics["train"] = defaultdict(list, saved["means"])
        self._trainer._total_train_tokens = saved["tokens"]
