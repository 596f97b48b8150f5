"""The effects of an evaluation before training that only a job's first workers run, such as Lightning's sanity check.

A later worker skips it. So what it has changed in the script's variables, such as a best score, must be in the job's
state, which otherwise has only the changes since training began.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from orch_runtime.api.variables import Kind, Path, ScriptObjects, ScriptState, fingerprint_of


class EarlyEvaluation:
    """A record of the values that such an evaluation has changed. `objects` has the script's scopes.

    Attributes:
        is_running_alike: Whether the evaluation is running, in a script for one process.
    """

    def __init__(self, objects: ScriptObjects) -> None:
        self._objects = objects
        self.is_running_alike = False
        self._before: dict[Path, Any] = {}  # fingerprints, like `_after`
        self._after: dict[Path, Any] = {}

    @contextmanager
    def running(
        self,
        model: nn.Module,
        *,
        scopes: Mapping[str, Any],
        ignored: Sequence[Path],
        owners: Sequence[Any],
        is_alike: bool,
    ) -> Iterator[None]:
        """Return the context for the evaluation of `model`. :meth:`ScriptObjects.extend` describes the arguments."""
        objects = ScriptObjects(self._objects.scopes)
        objects.extend(scopes, ignored, owners, [*model.modules(), *model.parameters(), *model.buffers()])
        before = {path: fingerprint_of(entry) for path, entry in objects.table().entries.items()}
        self.is_running_alike = is_alike
        try:
            yield
        finally:
            self.is_running_alike = False
        # A later worker creates any other objects itself, in its first evaluation.
        self._after = {
            path: fingerprint_of(entry)
            for path, entry in objects.table().entries.items()
            if entry.kind is Kind.VALUE and (len(path) == 2 or path[:-1] in before)
        }
        self._before = {path: before[path] for path in self._after.keys() & before.keys()}

    def add_changes_to(self, state: ScriptState) -> None:
        """Let `state`, which has just begun, count those values as changed by training."""
        state.backdate(self._before, self._after)
