"""The metric by which `--keep-best` chooses the best checkpoint."""

import difflib
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

LOW = {"loss", "error", "err", "perplexity", "ppl", "nll", "mse", "rmse", "mae", "wer", "cer", "fid", "bpb", "bpc"}
HIGH = {
    *("accuracy", "acc", "top", "precision", "recall", "f1", "auc", "auroc", "map", "iou", "miou", "dice", "r2"),
    *("bleu", "rouge", "reward", "return"),
}
ALIKE = 0.8  # the similarity above which a word is treated as a typo


@dataclass(frozen=True, slots=True)
class Metric:
    """The name of a logged value and whether to maximize or minimize it, written ``max:NAME`` or ``min:NAME``."""

    name: str
    highest: bool  # a high value is good

    @classmethod
    def of(cls, text: str) -> Metric:
        """Parse ``max:NAME``, ``min:NAME``, or a bare name that implies the direction, such as ``val_loss``.

        Raises ValueError, with a hint to append to an error message, if the direction is unclear.
        """
        kind, colon, name = text.partition(":")
        if colon and name and kind in ("max", "min"):
            return cls(name, kind == "max")
        words = {form for word in re.findall(r"[a-z]+\d*", text.lower()) for form in (word, word.rstrip("0123456789"))}
        is_low = not words.isdisjoint(LOW)
        is_high = not words.isdisjoint(HIGH)
        if is_low == is_high:
            near = next(
                (near for word in words for near in difflib.get_close_matches(word, LOW | HIGH, 1, ALIKE)), None
            )
            suggestion = "" if near is None or is_low else f"did you mean {near}? Otherwise "
            raise ValueError(f"{suggestion}say whether a high or a low value is good: max:{text} or min:{text}")
        return cls(text, is_high)

    def __str__(self) -> str:
        return f"{'max' if self.highest else 'min'}:{self.name}"

    def score(self, values: Mapping[str, float]) -> float | None:
        """Return this metric's value in `values`, signed so that higher is better; None if missing or not finite."""
        value = values.get(self.name, math.nan)
        return (value if self.highest else -value) if math.isfinite(value) else None
