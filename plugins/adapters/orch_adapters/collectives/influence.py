"""A run-time test of whether a script's gradient depends on collectives that it calls before the backward pass.

During training, such a collective sees the value of only one rank. The test computes one rank's batch again with
made-up values for the other ranks, and compares the gradients.

The made-up values first equal this rank's value, and are then smaller or larger. If any of them changes the gradient or
a value that the script keeps, orch refuses the job.
"""

import math
from collections.abc import Callable, Collection, Iterator
from typing import Any

from orch_adapters.collectives.calls import GUARD, Collectives, OtherRanks
from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.training import AdapterSession, Generators, device_generator_state, set_device_generator_state
from orch_runtime.api.trials import Outcome, TrialRun, is_close, magnitude
from orch_runtime.api.variables import shown

NAMED = 3  # the most calls or values that a message lists
NOISE_FACTOR = 4  # a difference counts if it is this many times that of two equal runs


class InfluenceTest:
    """A test of whether the script's collective `calls` affect its gradient or variables. It runs on one worker.

    Args:
        compute: A function that computes one rank's batch without affecting training.
        merge: A function that takes one rank's results, and merges them as if every rank had produced the same. Pass
            None if training uses the results of rank 0 without merging.
    """

    def __init__(
        self,
        session: AdapterSession,
        collectives: Collectives,
        calls: Collection[str],
        compute: Callable[[], TrialRun],
        merge: Callable[[Outcome], Outcome] | None,
    ) -> None:
        self._session = session
        self._collectives = collectives
        self._calls = calls
        self._compute = compute
        self._merge = merge

    def run(self, ranks: int, *, is_possible: bool, has_passed: bool) -> bool:
        """Test whether the script's collectives affect its results, and raise NeedsTorchrun if they do or may.

        Return False if the test shows nothing, but may in another step. `has_passed` says that an earlier one has.
        """
        problem = f"{_listed(self._calls)} gets the value of only one of {ranks} ranks before the backward pass"
        guards = [call for call in self._calls if call.startswith(GUARD)]
        if guards:
            problem = f"{_listed(guards)} is false, so the loss skips the code for the other ones of {ranks} ranks"
        runs = self._compute_all() if is_possible else None
        if runs is not None and not _has_loss(runs[0]):  # the script has skipped the batch
            return False
        if runs is None or not all(map(_has_loss, runs)):
            if has_passed:
                return False
            raise NeedsTorchrun(
                f"{problem}, and orch cannot test whether the gradient depends on its result. In a loop of your own, "
                f"make that call after the backward pass",
                ranks,
            )
        alone, repeated, equal, *different = runs
        if any(_has_other_gradient(run, alone, repeated) for run in (equal, *different)):
            raise NeedsTorchrun(
                f"{problem}, and the gradient depends on its result. In a loop of your own, make that call after the "
                f"backward pass, and scale the gradients then",
                ranks,
            )
        if wrong := self._wrong_values(*runs):
            raise NeedsTorchrun(
                f"{problem}, so {_listed(wrong)} would differ from its value under torchrun. In a loop of your own, "
                f"make that call after the backward pass",
                ranks,
            )
        return True

    def _compute_all(self) -> list[TrialRun] | None:
        """Compute one batch five times to see how collectives affect it. Return the results, or None if a run fails.

        The first two runs are as in normal training, so their difference measures the noise. In the other three, the
        collectives get made-up values for the other ranks: equal to, smaller than and larger than this rank's value.
        """
        collectives = self._collectives
        generators = Generators.now()
        device_generator = device_generator_state()
        self._session.report_activity("trial: the script's collectives", in_trial=True)
        collectives.reached.clear()
        runs = []
        try:
            for other_ranks in (OtherRanks.ABSENT, *OtherRanks):
                with collectives.assuming(other_ranks):
                    runs.append(self._compute())
            return runs if not _has_loss(runs[0]) or collectives.reached.issuperset(self._calls) else None
        except Exception:  # noqa: BLE001 - the script may fail in any way with made-up values
            return None
        finally:
            collectives.reached.clear()
            generators.put_back()
            set_device_generator_state(device_generator)
            self._session.report_activity("")

    def _wrong_values(self, alone: TrialRun, repeated: TrialRun, equal: TrialRun, *different: TrialRun) -> list[str]:
        """Return the names of the variables and results that are wrong because a collective saw only one rank's input.

        After the passes, orch merges the values of all ranks. A value that is correct after that merge is not reported.
        """
        outcome = alone.outcomes[0]
        varying = _differences(outcome, repeated.outcomes[0], alone.tolerance)  # such as times
        dependent = {name for run in different for name in _differences(outcome, run.outcomes[0], alone.tolerance)}
        dependent -= varying
        if self._merge is None:
            return sorted(dependent)
        return sorted(dependent & _differences(self._merge(outcome), equal.outcomes[0], alone.tolerance))


def _has_loss(run: TrialRun) -> bool:
    return run.outcomes[0].loss is not None and math.isfinite(run.loss)


def _has_other_gradient(run: TrialRun, alone: TrialRun, repeated: TrialRun) -> bool:
    """Return whether the gradients of two passes over the same samples differ by more than rounding noise.

    `run` is a pass in which collectives returned made-up values for other ranks. `alone` is a pass without other ranks.
    `repeated` is a repetition of `alone`, from which the noise is estimated.
    """
    if not (run.gradient.isfinite().all() and alone.gradient.isfinite().all()):  # a scaled loss has overflowed
        return abs(run.loss - alone.loss) > alone.tolerance * abs(alone.loss)
    noise = NOISE_FACTOR * (repeated.gradient - alone.gradient).norm()
    return bool((run.gradient - alone.gradient).norm() > noise + alone.tolerance * alone.gradient.norm())


def _differences(first: Outcome, second: Outcome, tolerance: float) -> set[str]:
    """Compare the values that two passes have returned or assigned, and return the names of those that differ.

    Floats count as equal within the relative `tolerance`.
    """
    ours = dict(_values(first))
    theirs = dict(_values(second))

    def is_same(name: str) -> bool:
        return is_close(ours.get(name), theirs.get(name), tolerance * magnitude(ours.get(name)))

    return {name for name in ours.keys() | theirs.keys() if not is_same(name)}


def _values(outcome: Outcome) -> Iterator[tuple[str, Any]]:
    yield from outcome.results.items()
    yield from ((shown(path), value) for path, (_, value) in outcome.changes.items())


def _listed(names: Collection[str]) -> str:
    more = f" (and {len(names) - NAMED} more)" if len(names) > NAMED else ""
    return ", ".join(sorted(names)[:NAMED]) + more
