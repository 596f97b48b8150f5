"""The effects of an evaluation before training that only a job's first workers run, such as Lightning's sanity check.

A later worker skips it. So what it has changed in the script's variables, such as a best score, must be in the job's
state, which otherwise has only the changes since training began. If it has created other objects, no worker skips it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from orch_runtime.api.training import AdapterSession
from orch_runtime.api.variables import Kind, Path, ScriptObjects, ScriptState, fingerprint_of

SKIPPABLE = "#the early evaluation sets only values"  # the name of a decision, which every resumed job inherits


class EarlyEvaluation:
    """A record of the values that such an evaluation has changed. `objects` has the script's scopes.

    Attributes:
        is_running_alike: Whether the evaluation is running, in a script for one process.
    """

    def __init__(self, session: AdapterSession, objects: ScriptObjects) -> None:
        self._session = session
        self._objects = objects
        self.is_running_alike = False
        self._before: dict[Path, Any] = {}  # fingerprints, like `_after`
        self._after: dict[Path, Any] = {}

    @property
    def is_needless(self) -> bool:
        """Whether this worker comes later, and gets all effects of the evaluation with the job's state."""
        return self._session.comes_later and bool(self._session.decisions.get(SKIPPABLE))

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
        is_lazy = any(map(nn.parameter.is_lazy, model.parameters()))
        self.is_running_alike = is_alike
        try:
            yield
        finally:
            self.is_running_alike = False
        entries = objects.table().entries
        after = {path: fingerprint_of(entry) for path, entry in entries.items()}
        changed = [path for path in after if before.get(path) != after[path]]
        if is_lazy or any(entries[path].kind is not Kind.VALUE for path in changed):
            return
        self._before = {path: before[path] for path in changed if path in before}
        self._after = {path: after[path] for path in changed}
        if self._session.is_main:
            self._session.decisions.record(SKIPPABLE, True)

    def add_changes_to(self, state: ScriptState) -> None:
        """Let `state`, which has just begun, count those values as changed by training."""
        state.backdate(self._before, self._after)
