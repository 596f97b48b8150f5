"""The classes and functions with which plugins list a script's variables, and find, undo and send their changes."""

from orch_runtime.worker.variables.dormant_containers import DormantContainers
from orch_runtime.worker.variables.indirect_state import IndirectState
from orch_runtime.worker.variables.iterator_positions import advanced, count_of, idle_iterators
from orch_runtime.worker.variables.later_values import Callers, Place, later_places, read_too_early
from orch_runtime.worker.variables.object_changes import (
    APPEND,
    BIND,
    COPIED_BYTES,
    OVERWRITE,
    REMOVE,
    SENT_BYTES,
    UNSENDABLE,
    Changes,
    Saved,
    Snapshot,
    apply,
    bits_of,
    can_send,
    change_to,
    checksum,
    detached,
    is_dense,
    is_equal,
    overwrite,
    sendable,
    set_aside,
)
from orch_runtime.worker.variables.object_scopes import drawing
from orch_runtime.worker.variables.pass_variables import PassVariables, undoable
from orch_runtime.worker.variables.rebuilt_state import RebuiltState
from orch_runtime.worker.variables.script_state import (
    EarlierState,
    EarlierVariables,
    ScriptState,
    fingerprint_of,
    fingerprints,
    listed,
)
from orch_runtime.worker.variables.script_variables import MANY, ScriptObjects, scope_name, scopes_of
from orch_runtime.worker.variables.variable_holders import GeneratorState
from orch_runtime.worker.variables.variable_table import Entry, Kind, Path, Table, shown
