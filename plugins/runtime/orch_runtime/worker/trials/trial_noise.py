"""An estimate of floating-point noise, used as a tolerance when a split batch is compared with the whole batch.

The noise is measured only between repetitions over the same samples. If batches of different sizes were compared, a
loss that depends on the whole batch could be mistaken for noise.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from orch_runtime.worker.trials import merge_rules
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.trials.trial_passes import TrialRun
from orch_runtime.worker.variables.variable_table import shown

FACTOR = 2.0  # noise explains a difference of up to this many times the largest one that it has caused


class TrialNoise:
    """An estimate of how much the results of a pass can vary because of floating-point rounding alone.

    It is measured by repeating passes over the same samples in a way that changes their rounding errors.

    Attributes:
        values: For the name of each value that the script computes, the largest difference that counts as noise.
    """

    def __init__(self) -> None:
        self.values: dict[str, float] = {}
        self._repeated: dict[int, list[TrialRun]] = defaultdict(list)  # by the id of the original run

    def add(self, run: TrialRun, repeated: TrialRun) -> None:
        if not (math.isfinite(repeated.loss) and repeated.gradient.isfinite().all()):
            return
        self._repeated[id(run)].append(repeated)
        for ours, theirs in zip(map(_values, run.outcomes), map(_values, repeated.outcomes), strict=False):
            for outer in ours.keys() & theirs.keys():
                for name, gap in merge_rules.gaps(outer, ours[outer], theirs[outer]):
                    if math.isfinite(gap):
                        self.values[name] = max(self.values.get(name, 0.0), FACTOR * gap)

    def errors(self, whole: TrialRun, weighted: Sequence[tuple[float, TrialRun]]) -> tuple[Tensor, Tensor]:
        """Compare the weighted sum of a batch's parts with the `whole` batch.

        Return two tensors: the measured errors, and the errors that rounding noise can explain. Each holds three
        relative errors. The first is for the gradient, and the third is for the loss.

        The second is the gradient's error projected onto the space that the parts' gradients span. It reveals wrongly
        weighted parts, which a loss with class weights can cause. Such an error lies entirely in that space, while most
        noise lies outside it.
        """
        gradients = torch.stack([weight * part.gradient for weight, part in weighted])
        losses = [weight * part.loss for weight, part in weighted]
        directions = torch.linalg.qr(gradients.T).Q
        length = float(gradients.norm(dim=1).sum())
        size = sum(map(abs, losses))

        def relative(gradient: Tensor, loss: float) -> Tensor:
            of_loss = gradient.new_tensor(0.0) if abs(loss) <= 1e-7 else gradient.new_tensor(abs(loss)) / size
            return torch.stack([gradient.norm() / length, (gradient @ directions).norm() / length, of_loss])

        def noise(run: TrialRun) -> Tensor:
            deviations = [
                relative(repeated.gradient - run.gradient, repeated.loss - run.loss)
                for repeated in self._repeated[id(run)]
            ]
            return torch.stack([gradients.new_zeros(3), *deviations]).amax(0)

        of_parts = torch.stack([weight * noise(part) for weight, part in weighted]).sum(0)
        errors = relative(gradients.sum(0) - whole.gradient, sum(losses) - whole.loss)
        return errors, FACTOR * torch.maximum(noise(whole), of_parts)


def _values(outcome: Outcome) -> dict[str, Any]:
    return {**outcome.results, **{shown(path): value for path, (_, value) in outcome.changes.items()}}
