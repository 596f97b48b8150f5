"""The numbers by which a loss divides, such as its tokens or the sum of its class weights.

The gradient of a whole batch is the mean of its shards' gradients, weighted by the right one of these. They are read
from the last nodes of the loss's autograd graph. `torch.compile` hides that graph, so the tokens in a batch's tensors
are counted too.
"""

import functools
import math
import zlib
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any

from torch import Tensor

from orch_runtime.worker.internals.torch_private import plain_number
from orch_runtime.worker.state.packing import tensors_in
from orch_runtime.worker.trials.evidence import GRAPH_NODES

IN_GRAPH = "divisor "  # the beginnings of the names of the two kinds
IN_DATA = "elements of input "
LAST_NODES = 6  # whose checksum shows, in every step, that the loss is computed in a new way
MOST_INPUTS = 8  # tensors of a batch whose elements are counted

_MEAN = 1  # PyTorch's number for reduction="mean"


def read_graph(loss: Tensor, call: int, wanted: Collection[str] | None) -> tuple[dict[str, Any], int]:
    """Return the divisors of `loss` by their names, and a checksum of its last operations.

    `call` counts the pass's earlier calls of ``backward()``. If `wanted` is given, only those divisors are read. Each
    is a number or a tensor with one element.
    """
    divisors: dict[str, Any] = {}
    kinds: list[str] = []
    seen: dict[str, int] = {}
    for node in islice(_nodes(loss), GRAPH_NODES):
        kinds.append(kind := node.name())
        is_missing = wanted is None or len(divisors) < len(wanted)
        if is_missing and (kind.startswith(("Div", "MeanBackward")) or hasattr(type(node), "_saved_reduction")):
            seen[kind] = seen.get(kind, 0) + 1
            name = f"{IN_GRAPH}{call} {kind} {seen[kind]}"
            if (wanted is None or name in wanted) and (divisor := _divisor(node, kind)) is not None:
                divisors[name] = divisor
        if len(kinds) >= LAST_NODES and wanted is not None and len(divisors) == len(wanted):
            break
    return divisors, zlib.crc32(" ".join(kinds[:LAST_NODES]).encode())


@functools.cache
def by_source(names: frozenset[str], call: int) -> tuple[list[str], list[str]]:
    """Return those of `names` that are in the graph of a pass's backward call number `call`, and those in its data."""
    in_graph = [name for name in names if name.startswith(f"{IN_GRAPH}{call} ")]
    return in_graph, [name for name in names if name.startswith(IN_DATA)]


def paddings_of(loss: Tensor) -> set[int]:
    """Return the values that may mark padding in the batch of `loss`: 0, and each `ignore_index`."""
    return {0, *(_signed(getattr(node, "_saved_ignore_index", 0)) for node in islice(_nodes(loss), GRAPH_NODES))}


def names_in_data(data: Any, paddings: Collection[int]) -> list[str]:
    """Return the names of all ways to count the elements of the batch `data` that are not padding."""
    return [
        f"{IN_DATA}{number} {padding} {first}"
        for number, tensor in reversed([*enumerate(tensors_in([data])[:MOST_INPUTS])])
        if tensor.ndim and not tensor.is_sparse and not tensor.is_complex()
        for padding in sorted(paddings)
        for first in range(min(2, tensor.ndim))  # a language model has no label for its first token
    ]


def count_in_data(data: Any, name: str) -> Tensor | None:
    """Return the count with this `name` from :func:`names_in_data`, or None if `data` lacks the tensor."""
    number, padding, first = map(int, name.removeprefix(IN_DATA).split())
    tensors = tensors_in([data])
    return (tensors[number][..., first:] != padding).sum() if number < len(tensors) else None


def _nodes(loss: Tensor) -> Iterator[Any]:
    """Yield the nodes of the graph of `loss`, the nearest first."""
    nodes = [] if loss.grad_fn is None else [loss.grad_fn]
    yield from nodes
    for parent in nodes:
        for child, _ in parent.next_functions:  # only as far as the caller reads: each step does that
            if child is not None and child not in nodes:
                nodes.append(child)
                yield child


def _divisor(node: Any, kind: str) -> Any:
    if kind.startswith("Div"):
        other = node._saved_other
        if isinstance(other, Tensor) and (other.numel() != 1 or other.requires_grad):
            return None
        return plain_number(other) if type(other) is Tensor and other.is_cpu else other
    if getattr(node, "_saved_reduction", _MEAN) != _MEAN or math.prod(node._input_metadata[0].shape) != 1:
        return None
    if hasattr(type(node), "_saved_total_weight"):
        return node._saved_total_weight
    source, output = node.next_functions[0]
    return None if source is None else math.prod(source._input_metadata[output].shape)


def _signed(index: int) -> int:
    """Return a saved integer, which autograd shows without its sign, as the script has given it."""
    return index - (1 << 64) if index >= 1 << 63 else index
