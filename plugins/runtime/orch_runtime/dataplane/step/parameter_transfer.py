"""The transfer of new parameter values from the members that have updated them to those that have not.

Contiguous CPU parameters are sent and received in place, without a copy. That is safe even if the view ends in the
middle of the step, because a repeated transfer writes exactly the same values, whichever member sends them.
"""

import functools
import zlib
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_runtime.dataplane.reduce.rounds import check_mark
from orch_runtime.dataplane.tensors.buffer_pool import empty
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Key, Kind, bytes_of
from orch_runtime.dataplane.wire.tree_exchange import check_in

Values = Mapping[int, Tensor]  # by the index of the parameter


def exchange(
    group: PeerGroup, step: int, mark: int, sends: Mapping[int, Values], receives: Mapping[int, Values]
) -> None:
    """Send and receive parameter values, and return when all transfers are complete.

    `sends` and `receives` map a member's index to the parameters to send to it or receive from it. `mark` is a checksum
    of the point that the training script has reached. CursorMismatch is raised if a peer's checksum differs. Also
    raises ViewBroken, UnexpectedFrame and StrategyError.
    """
    arrived: list[tuple[Tensor, Tensor]] = []
    check_in(group, Header(Kind.UPDATE, step, mark=mark), functools.partial(check_mark, mark))
    for member, values in receives.items():
        if values:
            fill = functools.partial(_fill, member=member, mark=mark, values=values, arrived=arrived)
            group.expect(member, Key(Kind.UPDATE, step), fill)
    for member, values in sends.items():
        if values:
            tensors = [tensor.detach().cpu().contiguous() for tensor in values.values()]
            group.until_barrier += tensors  # they may be copies, which a peer reads after `run` has returned
            views = [bytes_of(tensor) for tensor in tensors]
            length = sum(len(view) for view in views)
            signature = _signature(values)
            group.send(member, Header(Kind.UPDATE, step, signature=signature, length=length, mark=mark), views)
    group.run()
    with torch.no_grad():
        for parameter, value in arrived:
            parameter.copy_(value)


def _fill(header: Header, *, member: int, mark: int, values: Values, arrived: list[tuple[Tensor, Tensor]]) -> Fill:
    """Check that an incoming message holds the expected parameters, then yield the buffers that receive them."""
    check_mark(mark, member, header)
    if header.signature != _signature(values) or header.length != sum(tensor.nbytes for tensor in values.values()):
        raise StrategyError(
            f"member {member} sends new values of other parameters than this one expects: optimizers must have the "
            f"same parameters on every worker, and the strategy's owners() must be a pure function"
        )
    yield list(_targets(values.values(), arrived))


def _targets(parameters: Iterable[Tensor], arrived: list[tuple[Tensor, Tensor]]) -> Iterable[memoryview]:
    """Yield a buffer for each of `parameters`, into which its new value can be received.

    A contiguous CPU parameter is received in place. Any other gets a temporary CPU tensor. The pair (parameter,
    temporary tensor) is appended to `arrived`, so that the caller can copy the value later.
    """
    for parameter in parameters:
        if parameter.device.type == "cpu" and parameter.is_contiguous():
            yield bytes_of(parameter)
        else:
            value = empty(tuple(parameter.shape), parameter.dtype)
            arrived.append((parameter, value))
            yield bytes_of(value)


def _signature(which: Sequence[int] | Values) -> int:
    return zlib.crc32(str(list(which)).encode())
