"""A simulated accelerator: tensors on ``fake:0`` live in host memory but enforce the restrictions of GPU tensors.

::

    fake_device.install()                       # once per process, like `import torch_npu`
    model.to("fake")                            # run.device is fake:0 from now on
    fake_device.counts()                        # transfers, and waits for the device
    torch.fake.max_memory_allocated()           # as with torch.cuda

* An operation cannot mix tensors of two devices, and the host cannot access the device's memory.
* The device has its own random generator, which yields different numbers than the CPU's.
* Work is queued in streams. Reading a tensor that another stream may still be writing raises an error, where a GPU
  would occasionally return wrong numbers.
* Under autocast, matrix products use the autocast dtype.
* With ``install(noisy=True)`` their sums depend on the batch's shape, and vary in their last bits from run to run.
* FSDP needs :mod:`orch_testing.fake_sharding` in addition.
* With a :class:`~orch_testing.fake_host.FakeHost` there are several devices, which can fail, hang and disappear.
  As with GPUs, each worker sees one of them, as ``fake:0``.

The device uses PyTorch's backend for out-of-tree devices (PrivateUse1). Each of its tensors wraps a CPU tensor.
"""

import contextlib
import os
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from orch_runtime.api.dataplane import RANK_VARIABLE, gloo
from orch_testing import fake_host, fake_products

NAME = "fake"
DEVICE = "fake:0"

_COPIES = {"copy_", "_to_copy", "_foreach_copy_"}
_READS = {"_local_scalar_dense", "equal", "is_nonzero", "nonzero"}  # the host waits for their results
_TAKES_INDICES = {"index", "index_put", "index_put_", "_index_put_impl_"}  # these also accept indices on the host
_MATRIX_PRODUCTS = ("linear", "matmul", "mm", "bmm", "addmm")


class Event:
    """A point in a stream's work. `seen` records how much of each stream's work precedes it."""

    def __init__(self) -> None:
        self.seen: dict[Queue, int] = {}
        self._is_complete = True

    def record(self, stream: Queue | None = None) -> None:
        stream = stream or _module.current_stream()
        self.seen = {**stream.seen, stream: stream.done}
        self._is_complete = not _module.fault()[0]

    def query(self) -> bool:
        """Return whether the work before this point is complete. Never blocks."""
        return self._is_complete or not _module.hang_point()


class Queue:
    """A simulated device stream. `seen` records how much of each other stream's work this stream has waited for."""

    stream_id = device_index = device_type = 0  # FSDP passes these to an operator that does nothing

    def __init__(self, priority: int = 0) -> None:
        self.done = 0
        self.seen: dict[Queue, int] = {}

    def record_event(self) -> Event:
        (event := Event()).record(self)
        return event

    def wait_event(self, event: Event) -> None:
        with _module.lock:
            for queue, done in event.seen.items():
                self.seen[queue] = max(done, self.seen.get(queue, 0))

    def wait_stream(self, other: Queue) -> None:
        self.wait_event(other.record_event())

    def synchronize(self) -> None:
        """Make the host wait for this stream, and count the wait. The host is modelled as another stream."""
        _module.show_fault(waits=True)
        self.count_wait()

    def count_wait(self) -> None:
        _module.counts["waits"] += 1
        _module.host.wait_stream(self)

    def query(self) -> bool:
        """Return whether the stream's work is complete, which it is unless the device hangs."""
        return not _module.hang_point()

    def write(self, tensor: FakeTensor) -> None:
        self.done += 1
        tensor.writes.setdefault(self, {})[tensor.span] = self.done

    def check(self, tensor: FakeTensor) -> None:
        """Raise RuntimeError if another stream wrote `tensor` and neither this stream nor the host has waited."""
        start, end = tensor.span
        for writer in tensor.writes.keys() - {self}:
            seen = max(queue.seen.get(writer, 0) for queue in (self, _module.host))
            if any(done > seen and max(start, a) < min(end, b) for (a, b), done in tensor.writes[writer].items()):
                raise RuntimeError("a stream reads what another one may still be writing: let it wait for that stream")


class Module:
    """The device module ``torch.fake``, the counterpart of ``torch.cuda``."""

    Stream = Queue
    Event = Event
    VISIBLE_DEVICES = "FAKE_VISIBLE_DEVICES"  # the counterpart of CUDA_VISIBLE_DEVICES

    def __init__(self) -> None:
        self.available = self.is_noisy = False
        self.counts: Counter[str] = Counter()
        self.seed = self.offset = 0  # the random generator's state, as in CUDA's Philox
        self.lock = threading.RLock()  # autograd has a thread for each device
        self.host = Queue()
        self.free = 1 << 34  # bytes
        self.allocated = self.peak = 0
        self._stream = Queue()  # the script's current stream, which autograd uses, too
        self._own = threading.local()  # the streams of threads that called set_stream
        folder = os.environ.get(fake_host.VARIABLE)
        self._devices = fake_host.FakeHost(Path(folder)) if folder else None
        self._number: int | None = None  # the host's device that this process uses

    def number(self) -> int:
        """Return the number of the host's device that this process uses. The first call selects it."""
        if self._number is None:
            if not (visible := self._visible()):
                raise RuntimeError("No fake devices are available")
            is_first = RANK_VARIABLE in os.environ and self.VISIBLE_DEVICES in os.environ  # see `show_only`
            self._number = visible[0 if is_first else int(os.environ.get("ORCH_SLOT", "0")) % len(visible)]
        return self._number

    def _visible(self) -> list[int]:
        """Return the numbers of the visible devices. As in CUDA, indices shift when a device disappears."""
        present = [0] if self._devices is None else self._devices.present()
        if (names := os.environ.get(self.VISIBLE_DEVICES)) is None:
            return present
        known = {name: number for index, number in enumerate(present) for name in (str(index), f"GPU-{number:08}")}
        return [known[name] for name in names.split(",") if name in known]

    def fault(self) -> tuple[str, str]:
        return ("", "") if self._devices is None else self._devices.fault(self.number())

    def hang_point(self) -> str:
        """Return where the device hangs, or an empty string. Raises the device's error if it has failed.

        A failure during a backward pass is raised by the first operation after it, as a GPU may do. PyTorch aborts the
        process if the backward pass of a backend written in Python raises an exception.
        """
        kind, text = self.fault()
        if not kind.endswith("Error"):
            return kind
        if torch._C._current_graph_task_id() >= 0:
            return ""
        raise getattr(torch, kind, RuntimeError)(text)

    def show_fault(self, *, waits: bool) -> None:
        """Raise the device's error, or block while it hangs. `waits` is set if the host waits for the device."""
        while (point := self.hang_point()) and (waits or point == "operation"):
            time.sleep(0.05)

    def synchronize(self, device: object = None) -> None:
        self.current_stream().synchronize()

    def is_available(self) -> bool:
        return self.device_count() > 0

    def is_initialized(self) -> bool:
        return self.available and (self._number is not None or self.is_available())

    def device_count(self) -> int:
        if not self.available:
            return 0
        return len(self._visible()) or int(self._number is not None)  # a process keeps a device that has disappeared

    def get_device_properties(self, index: int) -> SimpleNamespace:
        return SimpleNamespace(uuid=f"{self._visible()[index]:08}")

    def current_device(self) -> int:
        return 0

    def get_device_name(self, device: object = None) -> str:
        return "a fake device"

    def _is_in_bad_fork(self) -> bool:
        return False

    def manual_seed_all(self, seed: int) -> None:
        self.seed = seed % 2**64
        self.offset = 0

    def get_rng_state(self, device: object = None) -> Tensor:
        return torch.tensor([*struct.pack("QQ", self.seed, self.offset)], dtype=torch.uint8, device="cpu")

    def set_rng_state(self, state: Tensor, device: object = None) -> None:
        self.seed, self.offset = struct.unpack("QQ", bytes(state.tolist()))

    def get_amp_supported_dtype(self) -> Sequence[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def current_stream(self, device: object = None) -> Queue:
        return getattr(self._own, "stream", self._stream)

    def set_stream(self, stream: Queue) -> None:
        self._own.stream = stream

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        return self.free, self.free

    def max_memory_allocated(self, device: object = None) -> int:
        return self.peak

    def reset_peak_memory_stats(self, device: object = None) -> None:
        self.peak = self.allocated

    @contextlib.contextmanager
    def stream(self, stream: Queue) -> Iterator[None]:
        before, self._stream = self._stream, stream
        try:
            yield
        finally:
            self._stream = before


_module = Module()
_libraries: list[torch.library.Library] = []  # kept alive, or their registrations would be dropped


class _Allocation:
    """The record of `size` bytes of the device's memory, which lives as long as their storage."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._module = _module
        _module.allocated += size
        _module.peak = max(_module.peak, _module.allocated)

    def __del__(self) -> None:
        self._module.allocated -= self._size


class FakeTensor(Tensor):
    """A tensor on the fake device, which wraps the CPU tensor `memory`. Only this module may access `memory`."""

    memory: Tensor
    span: tuple[int, int]  # the range of bytes that it covers in its storage
    writes: dict[Queue, dict[tuple[int, int], int]]  # when each stream last wrote a span; shared between views

    @staticmethod
    def __new__(cls, memory: Tensor) -> FakeTensor:
        result: FakeTensor = Tensor._make_wrapper_subclass(
            cls,
            memory.shape,
            strides=memory.stride(),
            storage_offset=memory.storage_offset(),
            dtype=memory.dtype,
            device=torch.device(DEVICE),
        )
        result.memory = memory
        first = int(memory.storage_offset())
        reach = 1 + sum((size - 1) * stride for size, stride in zip(memory.shape, memory.stride(), strict=True))
        result.span = first * memory.itemsize, (first + (reach if memory.numel() else 0)) * memory.itemsize
        storage = memory.untyped_storage()
        result.writes = vars(storage).setdefault("fake_writes", {})
        if "fake_allocation" not in vars(storage):
            vars(storage)["fake_allocation"] = _Allocation(storage.nbytes())
        if not result.writes:  # a view writes nothing
            _module.current_stream().write(result)
        return result

    def __repr__(self, **_: object) -> str:  # type: ignore[override]
        return f"{self.memory!r} on {DEVICE}"

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        """Declare the inner tensor, which makes `Module.to()` swap parameters instead of assigning their data."""
        return ["memory"], None

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], *_: object) -> FakeTensor:
        return FakeTensor(inner["memory"])

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        name = func.overloadpacket.__name__
        if not all(issubclass(kind, FakeTensor) for kind in types):
            return NotImplemented  # a wrapper such as DTensor unwraps itself first
        if func.namespace == "_c10d_functional":  # these call a process group, which needs the device's tensors
            return func._op_dk(torch._C.DispatchKey.CompositeExplicitAutograd, *args, **(kwargs or {}))
        _module.show_fault(waits=name in _READS or any(waits for _, waits in _transfers(name, args, kwargs or {})))
        with _module.lock:
            return _run(func, args, kwargs or {})


class Backend:
    """A ``torch.distributed`` backend for the fake device.

    Like NCCL, it moves device memory without a host transfer.
    """

    def __init__(self, *args: Any) -> None:
        self._gloo = gloo(*args)

    def alltoall_base(self, into: FakeTensor, value: FakeTensor, *args: Any) -> Any:
        return self._gloo.alltoall_base(*for_collective(into, value, *args))

    def _allgather_base(self, into: FakeTensor, value: FakeTensor, *args: Any) -> Any:
        return self._gloo._allgather_base(*for_collective(into, value, *args))

    def abort(self) -> None:
        self._gloo.abort()


def install(*, noisy: bool = False) -> None:
    """Register the fake device and make it this process's accelerator. See :mod:`.fake_products` for `noisy`."""
    if not hasattr(torch, NAME):
        _setup_privateuseone_for_python_backend(NAME, backend_module=_module)
        torch.distributed.Backend.register_backend("orch_fake", Backend, devices=[NAME])
        torch.accelerator.empty_cache = lambda: None  # a backend in Python has no caching allocator
        for name, kernel in _KERNELS.items():
            torch.library.impl(f"aten::{name}", "PrivateUse1")(kernel)
        _libraries.append(every := torch.library.Library("_", "IMPL", "AutocastPrivateUse1"))
        every.fallback(torch.library.fallthrough_kernel)
        for name in _MATRIX_PRODUCTS:
            product = _under_autocast(getattr(torch.ops.aten, name))
            torch.library.impl(f"aten::{name}", "AutocastPrivateUse1")(product)
    _module.available = True
    _module.is_noisy = noisy


def remove() -> None:
    """Make the fake device unavailable. Its name stays registered, because PyTorch cannot unregister it."""
    _module.available = False


def counts() -> Counter[str]:
    """Return the counts of transfers (`to_device`, `to_host`) and of the host's waits for the device (`waits`)."""
    return _module.counts.copy()


def for_collective(into: Any, *others: Any) -> Any:
    """Return a collective's arguments with CPU tensors in place of the device's, and record that it writes `into`."""

    def memory(tensor: Tensor) -> Tensor:
        if not isinstance(tensor, FakeTensor):
            raise RuntimeError(f"No backend type associated with device type {tensor.device.type}")
        stream.check(tensor)
        return tensor.memory

    _module.show_fault(waits=True)  # so the other members wait for a device that hangs
    with _module.lock:
        stream = _module.current_stream()
        arguments = _each(memory, (into, *others))
        for tensor in _ours(into):
            stream.write(tensor)
    return arguments


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name = func.overloadpacket.__name__
    stream = _module.current_stream()
    tensors: list[Tensor] = []
    _each(tensors.append, (args, kwargs))
    ours = _ours(tensors)
    if name in _COPIES:
        for direction, waits in _transfers(name, args, kwargs):
            _module.counts[direction] += 1
            if waits:
                stream.count_wait()
    elif ours and name not in _TAKES_INDICES and any(t.dim() and not isinstance(t, FakeTensor) for t in tensors):
        raise RuntimeError(f"{name} got tensors on {DEVICE} and on the CPU: they must be on one device")
    for tensor in () if func.is_view else ours:
        stream.check(tensor)
    if name in _READS:
        stream.count_wait()
    wanted = kwargs.get("device")
    _check_own(wanted)
    stays = isinstance(args[0], FakeTensor) if name == "copy_" else wanted is None or torch.device(wanted).type == NAME
    result = _compute(func, args, kwargs)
    for tensor in _ours(_written(func, args, kwargs)):
        stream.write(tensor)
    if not stays:
        return result
    wrappers = {id(tensor.memory): tensor for tensor in ours}

    def wrap(value: Tensor) -> Tensor:
        if id(value) in wrappers:
            return wrappers[id(value)]
        wrapped = FakeTensor(value)
        if func.is_view:  # share the empty storage, by which PyTorch recognizes aliases
            torch._functionalize_unsafe_set(wrapped, ours[0])
        return wrapped

    return _each(wrap, result)


def _ours(value: Any) -> list[FakeTensor]:
    """Return the device's tensors in a nested structure."""
    found: list[Tensor] = []
    _each(found.append, value)
    return [tensor for tensor in found if isinstance(tensor, FakeTensor)]


def _check_own(device: Any) -> None:
    if device is not None and torch.device(device).index:
        raise RuntimeError(f"{device} is the device of another process")


def _written(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the arguments that an operator changes in place."""
    declared = func._schema.arguments
    given = {argument.name: value for argument, value in zip(declared, args, strict=False)} | kwargs
    return [given.get(one.name) for one in declared if one.alias_info is not None and one.alias_info.is_write]


def _compute(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator on the underlying CPU tensors, using the device's random generator."""
    inner = {key: value for key, value in kwargs.items() if key != "pin_memory"}
    if "device" in inner:
        inner["device"] = torch.device("cpu")
    args, inner = _each(lambda tensor: tensor.memory if isinstance(tensor, FakeTensor) else tensor, (args, inner))
    if _module.is_noisy and func in fake_products.KERNELS:
        return fake_products.KERNELS[func](*args, **inner)
    if torch.Tag.nondeterministic_seeded not in func.tags:
        return func(*args, **inner)
    own = torch.default_generator.get_state()
    torch.default_generator.manual_seed(hash((_module.seed, _module.offset)))
    _module.offset += 4
    try:
        return func(*args, **inner)
    finally:
        torch.default_generator.set_state(own)


def _each(change: Callable[[Tensor], Any], value: Any) -> Any:
    """Apply `change` to every tensor in a nested structure of tuples, lists and dicts, and return the new structure."""
    if isinstance(value, Tensor):
        return change(value)
    if isinstance(value, tuple | list):
        return type(value)([_each(change, item) for item in value])
    if isinstance(value, dict):
        return {key: _each(change, item) for key, item in value.items()}
    return value


def _transfers(name: str, args: Any, kwargs: dict[str, Any]) -> list[tuple[str, bool]]:
    """Return the direction of each transfer of an operator, and whether the host waits for the device in it.

    The host does, except in a non-blocking copy from the host, or into a new tensor, which CUDA allocates pinned.
    """
    if name not in _COPIES:
        return []
    if name == "_to_copy":
        device = kwargs.get("device")
        pairs = [(device is None or torch.device(device).type == NAME, isinstance(args[0], FakeTensor))]
    else:
        targets, sources = ([value] if isinstance(value, Tensor) else value for value in args[:2])
        pairs = [(isinstance(t, FakeTensor), isinstance(s, FakeTensor)) for t, s in zip(targets, sources, strict=True)]
    blocks = not (args[2] if name == "copy_" and len(args) > 2 else kwargs.get("non_blocking"))
    pageable = name != "_to_copy"
    moves = [(to, source) for to, source in pairs if to is not source]
    return [("to_device" if to else "to_host", blocks or (source and pageable)) for to, source in moves]


# ---------------------------------------------------------------- what PyTorch calls for this device


def _empty(size: Any, dtype: Any = None, *_: Any, device: Any = None, memory_format: Any = None, **__: Any) -> Tensor:
    _check_own(device)
    memory_format = memory_format or torch.contiguous_format
    return FakeTensor(torch.empty(size, dtype=dtype, device="cpu", memory_format=memory_format))


def _empty_strided(size: Any, stride: Any, dtype: Any = None, *_: Any, device: Any = None, **__: Any) -> Tensor:
    _check_own(device)
    return FakeTensor(torch.empty_strided(size, stride, dtype=dtype, device="cpu"))


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    copied: Tensor = FakeTensor.__torch_dispatch__(torch.ops.aten.copy_.default, (), (target, source, non_blocking))
    return copied


def _under_autocast(operation: Any) -> Callable[..., Any]:
    def compute(*args: Any) -> Any:
        dtype = torch.get_autocast_dtype(NAME)
        args = _each(lambda tensor: tensor.to(dtype) if tensor.is_floating_point() else tensor, args)
        with torch.autocast(NAME, enabled=False):
            return operation(*args)

    return compute


_KERNELS: dict[str, Callable[..., Tensor]] = {
    "empty.memory_format": _empty,
    "empty_strided": _empty_strided,
    "_copy_from": _copy_from,
}
