"""Stand-ins for the values that a pass stores in the script's variables, and that cannot be sent to other workers."""

import math
from collections.abc import Collection, Iterable
from functools import partial
from typing import Any

from orch_adapters.outcome_exchange import PLAIN_DATA
from orch_runtime.api.training import AdapterSession
from orch_runtime.api.trials import Unmerged
from orch_runtime.api.variables import (
    BIND,
    SENT_BYTES,
    UNSENDABLE,
    Changes,
    Path,
    Snapshot,
    Table,
    can_send,
    listed,
    sendable,
)

UNSENT_VARIABLE = "{names} is set while the loss is computed, but cannot be sent to other workers"
TOO_LARGE = UNSENDABLE, "too large"  # the change that stands for an assignment of plain data


def for_sending(changes: Changes) -> Changes:
    """Return `changes` with a marker in place of each value that cannot be sent."""
    sent = sendable(changes, SENT_BYTES)
    assigned = (path for path, (operation, _) in sent.items() if operation == UNSENDABLE and changes[path][0] == BIND)
    return sent | {path: TOO_LARGE for path in assigned if can_send(changes[path][1], math.inf)}


class _StandIn(Unmerged):
    """A value whose use ends the job. The model that holds it can still be copied and saved."""

    def __init__(self, session: AdapterSession, path: Path) -> None:
        problem = UNSENT_VARIABLE.format(names=listed([path]))
        super().__init__(partial(session.refuse, f"{problem}: {PLAIN_DATA}"))
        self._warn = partial(session.warn, f"{problem}, so it is saved as None: {PLAIN_DATA}")

    def __deepcopy__(self, memo: object) -> _StandIn:
        return self

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        self._warn()
        return type(None), ()


class StandIns:
    """The places of the stand-ins.

    A listing of the script's variables leaves out orch's own objects. So undoing an assignment to such a place, or
    sending the variables to a new worker, would delete the attribute.
    """

    def __init__(self, session: AdapterSession) -> None:
        self._session = session
        self.paths: set[Path] = set()  # that have had one

    def put(self, table: Table, path: Path) -> None:
        """Give the variable at `path` a stand-in, or end the job if that is impossible."""
        if not table.rebind(path, _StandIn(self._session, path)):
            self._session.refuse(f"{UNSENT_VARIABLE.format(names=listed([path]))}: {PLAIN_DATA}")
        del table.entries[path]
        self.paths.add(path)

    def restore(self, snapshot: Snapshot, paths: Collection[Path]) -> None:
        """Reset the variables at `paths` to their values in `snapshot`, including the stand-ins."""
        snapshot.restore(paths)
        self.put_back(snapshot.table, [path for path in self.paths if path in paths])

    def put_back(self, table: Table, paths: Iterable[Path]) -> None:
        """Give a stand-in to each of `paths` that has been deleted."""
        for path in paths:
            if path[:-1] in table.holders and not table.is_set(path):
                self.put(table, path)
