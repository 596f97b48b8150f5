"""The checks that Python and PyTorch have the internals that a worker relies on. See `orch_runtime.tested_versions`."""

import platform
import sys
from collections.abc import Iterator

import torch

from orch_runtime.tested_versions import Needs, admit, missing
from orch_runtime.worker.internals import frame_variables, loop_exit

OF_FRAME = "f_lasti f_code.co_positions f_code.co_qualname"
OF_TORCH = (
    "_C.DisableTorchFunctionSubclass "
    "_C._AutoDispatchBelowADInplaceOrView _C._DisableTorchDispatch _C._current_graph_task_id _C._set_grad_enabled "
    "_foreach_add_ _foreach_copy_ _foreach_mul_ _foreach_norm _foreach_zero_ "
    "_utils._flatten_dense_tensors _utils._unflatten_dense_tensors Tensor._version serialization._open_zipfile_writer "
    "autograd.Variable._execution_engine.queue_callback utils.data._utils.worker._worker_info"
)


def check_versions() -> list[str]:
    """Check the versions of Python and PyTorch, and return a warning for each that is untested.

    Raises ConfigurationError if an internal feature that orch needs is missing.
    """
    warnings = admit("python", platform.python_version(), PYTHON), admit("torch", str(torch.__version__), TORCH)
    return [warning for warning in warnings if warning]


def _python_behaviour() -> Iterator[str]:
    if not _assigns_variables():
        yield "a way to change a running function's variables"
    if not _shifts_enumerate():
        yield "a way to change the count of an enumerate"
    if _loop_exits() != [True, False]:
        yield "a way to tell `break` from an exception"


def _assigns_variables() -> bool:
    value = "old"
    frame_variables.assign(sys._getframe(), {"value": "new"})
    return value == "new"


def _shifts_enumerate() -> bool:
    items = iter("ab")
    counted = enumerate(items)
    frame_variables.shift_count(items, sys._getframe(), 5)
    return next(counted) == (5, "a")


def _loop_exits() -> list[bool]:
    """Test whether orch can detect how a loop was left on this version of Python.

    One test loop ends with `break`, and a second with an exception. Returns for each loop whether a `break` was
    detected, so the correct result is [True, False].
    """
    seen: list[bool] = []

    class Endless:
        def __iter__(self) -> Endless:
            return self

        def __next__(self) -> int:
            return 0

        def __del__(self) -> None:
            seen.append(loop_exit.is_breaking(sys._getframe().f_back))

    for _ in Endless():
        break
    try:
        for divisor in Endless():
            seen.append(bool(1 / divisor))
    except ZeroDivisionError:
        pass
    return seen


def _torch_behaviour() -> Iterator[str]:
    """Yield a description of each behaviour that orch relies on and this PyTorch version lacks.

    The checks use a few tensors on the CPU. They draw no random numbers and do not start autograd's threads.
    """
    first = torch.ones(2, device="cpu")
    second = torch.zeros(3, device="cpu")
    version = first._version
    if first.add_(1)._version == version:
        yield "a Tensor._version that counts changes in place"
    flat = torch._utils._flatten_dense_tensors([first, second])
    parts = torch._utils._unflatten_dense_tensors(flat, [first, second])
    if flat.tolist() != [2, 2, 0, 0, 0] or parts[0].data_ptr() != flat.data_ptr():
        yield "flattening in order, with views of the result"
    if hasattr(torch._C, "_storage_Use_Count") and not _counts_views(second):  # without it, orch copies gradients
        yield "a use count of storages that includes views"
    if not _backward_is_replaceable():
        yield "a Tensor.backward that calls torch.autograd.backward"


def _counts_views(tensor: torch.Tensor) -> bool:
    address = tensor.untyped_storage()._cdata
    users = torch._C._storage_Use_Count(address)
    view = tensor[:1]
    return torch._C._storage_Use_Count(address) > users and view is not tensor


def _backward_is_replaceable() -> bool:
    calls = list[object]()
    plain = torch.autograd.backward
    torch.autograd.backward = lambda *args, **_: calls.append(args)
    try:
        torch.ones((), device="cpu", requires_grad=True).backward()
    finally:
        torch.autograd.backward = plain
    return bool(calls)


PYTHON = Needs(lambda: missing(sys._getframe(), "frame", OF_FRAME), _python_behaviour)
TORCH = Needs(lambda: missing(torch, "torch", OF_TORCH), _torch_behaviour)
