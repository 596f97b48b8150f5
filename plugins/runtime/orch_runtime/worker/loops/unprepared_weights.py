"""The check for weights that a script trains although it has not given them to ``run.prepare``.

Nobody combines their gradients, so each worker would train them on its own shards. A gradient alone is no fault: a
teacher or a frozen backbone often gets one that nothing uses. The fault shows when such a tensor has changed, and its
gradient has been cleared for the next step.
"""

import weakref
from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor

from orch_runtime.worker.loops.loop_site import LoopSite
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.variables.object_changes import checksum, is_dense
from orch_runtime.worker.variables.variable_table import shown

UNPREPARED = (
    "the loop at {where} trains {name}, which was not given to run.prepare(), so each worker would use only the "
    "gradient of its own samples: give run.prepare() every model and tensor that you train, and their optimizers"
)


class _Seen(NamedTuple):
    tensor: weakref.ref[Tensor]
    version: int
    checksum: int


class UnpreparedWeights:
    """The observer of the unprepared tensors that the losses of a script's own loops reach.

    A search of a whole autograd graph is slow. It runs in steps 1, 2, 4, 8 and so on of each loop over batches.
    """

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        self._seen: dict[str, list[_Seen]] = {}  # by the loop's name
        self._steps: weakref.WeakKeyDictionary[LoopSite, tuple[int, int]] = weakref.WeakKeyDictionary()

    def find_fault(self, site: LoopSite, step: int, loss: Tensor) -> str:
        """Return the message for a trained tensor, or "". Call this before each backward pass, also in trials."""
        latest, count = self._steps.get(site, (-1, 0))
        if step == latest or self._prepared.is_sharded:  # FSDP's graphs end in temporary copies of the parameters
            return ""
        self._steps[site] = step, count + 1
        is_search = (count + 1).bit_count() == 1
        for seen in self._seen.get(site.name, ()):
            if (tensor := seen.tensor()) is not None and _is_trained(tensor, seen, reads_values=is_search):
                return UNPREPARED.format(where=site.where, name=_name_of(tensor, site))
        if is_search:
            known = {*map(id, self._prepared.parameters)}
            others = (leaf for leaf in _leaves(loss) if id(leaf) not in known and is_dense(leaf))
            self._seen[site.name] = [
                _Seen(weakref.ref(leaf), leaf._version, checksum(leaf, sampled=True)) for leaf in others
            ]
        return ""


def _is_trained(tensor: Tensor, seen: _Seen, *, reads_values: bool) -> bool:
    """Return whether `tensor` has had an update. Only its values show one that was made through `.data`."""
    has_changed = tensor._version != seen.version or (reads_values and checksum(tensor, sampled=True) != seen.checksum)
    if not has_changed or not tensor.requires_grad:
        return False
    return tensor.grad is None or not (tensor.grad._values() if tensor.grad.is_sparse else tensor.grad).any()


def _leaves(loss: Tensor) -> Iterator[Tensor]:
    """Yield the tensors whose `.grad` the backward pass of `loss` sets."""
    pending = [] if loss.grad_fn is None else [loss.grad_fn]
    visited = {*pending}
    while pending:
        node = pending.pop()
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf
        children = {child for child, _ in node.next_functions if child is not None} - visited
        visited |= children
        pending += children


def _name_of(tensor: Tensor, site: LoopSite) -> str:
    entries = site.variables.objects.table(complete=True).entries
    names = (shown(path).replace("._parameters", "") for path, entry in entries.items() if entry.value is tensor)
    return next(names, f"a tensor of the shape {tuple(tensor.shape)}")
