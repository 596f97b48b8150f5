"""A data-loading process. It is forked from the script's process, so the data set need not be picklable.

The process answers requests that arrive over a socket pair. It exits when its parent ends for any reason, and holds
none of its parent's connections.
"""

import io
import os
import pickle
import signal
import socket
import struct
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np
import torch

from orch_runtime.protocol.exit_codes import how_it_ended
from orch_runtime.worker.internals import split_by_rank
from orch_runtime.worker.process import close_on_fork

_SIZE = struct.Struct("<Q")
ENDS_WITHIN_S = 2.0
IN_LOADER_PROCESS = "in data-loader process"  # the beginning of the note with an exception's traceback in that process


class LoaderDied(RuntimeError):
    """A loader process has exited while it was still needed."""


@dataclass(slots=True, eq=False)
class Process:
    """The parent's handle to a loader process."""

    number: int
    pid: int
    sock: socket.socket
    activity: str = "waited"  # for the error message if the process dies

    def send(self, request: Any) -> None:
        try:
            _send(self.sock, request)
        except OSError as error:
            raise self._died() from error

    def receive(self) -> Any:
        try:
            return _receive(self.sock)
        except (EOFError, OSError) as error:
            raise self._died() from error

    def reap(self, deadline: float) -> None:
        while time.monotonic() < deadline:
            try:
                if os.waitpid(self.pid, os.WNOHANG)[0]:
                    return
            except ChildProcessError:
                return
            time.sleep(0.01)
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)

    def _died(self) -> LoaderDied:
        how = "ended"
        with suppress(ChildProcessError):
            how = how_it_ended(os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1]))
        return LoaderDied(
            f"data-loader process {self.number} {how} while it {self.activity}; it may have run out of memory: "
            f"use fewer num_workers"
        )


def stop(processes: Collection[Process]) -> None:
    """Close the connections to `processes`, and kill those that have not ended within ENDS_WITHIN_S."""
    for process in processes:
        process.sock.close()
    deadline = time.monotonic() + ENDS_WITHIN_S
    for process in processes:
        process.reap(deadline)


class Failed:
    """An exception from a loader process, in a form that can be sent to the parent and raised there."""

    def __init__(self, error: Exception, number: int) -> None:
        try:
            self._error = pickle.dumps(error)
        except Exception:  # noqa: BLE001 - exceptions often cannot be pickled
            self._error = b""
        self._text = f"{type(error).__name__}: {error}"
        self._note = f"{IN_LOADER_PROCESS} {number}:\n{''.join(traceback.format_exception(error)).rstrip()}"

    def reraise(self) -> NoReturn:
        try:
            error = pickle.loads(self._error)  # from our own child
        except Exception:  # noqa: BLE001 - exceptions often cannot be unpickled
            error = None
        if not isinstance(error, Exception):
            error = RuntimeError(self._text)
        error.add_note(self._note)
        raise error


# ---------------------------------------------------------------- the child


def start(number: int, serve: Callable[[socket.socket], None]) -> Process:
    parent_end, child_end = socket.socketpair()
    sys.stdout.flush()
    sys.stderr.flush()
    parent = os.getpid()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads, which the child never uses
        pid = os.fork()
    if pid:
        child_end.close()
        close_on_fork.watch(parent_end)  # a later child must not keep this one's end open
        return Process(number, pid, parent_end)
    try:
        parent_end.close()
        close_on_fork.follow_parent(parent)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles the terminal's Ctrl-C
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        torch.set_num_threads(1)
        with split_by_rank.as_zero():
            serve(child_end)
    except BaseException:  # noqa: BLE001 - whatever it is, this process must not run the script's code
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


def requests(sock: socket.socket) -> Iterator[Any]:
    """Yield the requests that a loader process receives from its parent, until the parent closes `sock`."""
    with suppress(EOFError, OSError):
        while True:
            yield _receive(sock)


def reply(sock: socket.socket, answer: Any, number: int) -> None:
    try:
        _send(sock, answer)
    except OSError:
        return  # no further request comes
    except Exception as error:  # noqa: BLE001 - a sample that cannot be pickled
        _send(sock, Failed(error, number))
    sys.stdout.flush()
    sys.stderr.flush()


# ---------------------------------------------------------------- messages between parent and child


class _Pickler(pickle.Pickler):
    """A pickler that sends CPU tensors as raw buffers, which is faster than torch's pickling and needs no /dev/shm."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is not torch.Tensor or not obj.is_cpu or obj.layout != torch.strided or obj.requires_grad:
            return NotImplemented
        plain = obj.resolve_conj().resolve_neg()
        is_permuted = not plain.is_contiguous() and torch.empty_like(plain).stride() == plain.stride()
        whole = plain.contiguous()
        raw = (torch.view_as_real(whole) if whole.is_complex() else whole).reshape(-1).view(torch.uint8)
        buffer = pickle.PickleBuffer(raw.numpy())
        return _tensor, (buffer, obj.dtype, tuple(obj.shape), plain.stride() if is_permuted else None)


def _tensor(raw: Any, dtype: torch.dtype, shape: tuple[int, ...], stride: tuple[int, ...] | None) -> torch.Tensor:
    """Rebuild a tensor from its raw buffer, with its original strides if given: kernel results can depend on them."""
    flat = torch.from_numpy(np.asarray(raw))
    if not flat.numel():
        return torch.empty(shape, dtype=dtype, device="cpu")
    result = flat.view(dtype).view(shape)
    return result if stride is None else torch.empty_strided(shape, stride, dtype=dtype, device="cpu").copy_(result)


def _send(sock: socket.socket, value: Any) -> None:
    buffers: list[pickle.PickleBuffer] = []
    out = io.BytesIO()
    _Pickler(out, protocol=5, buffer_callback=buffers.append).dump(value)
    views = [out.getbuffer(), *(buffer.raw() for buffer in buffers)]
    sock.sendall(b"".join(map(_SIZE.pack, (len(views), *(view.nbytes for view in views)))))
    for view in views:
        sock.sendall(view)


def _receive(sock: socket.socket) -> Any:
    (count,) = _SIZE.unpack(_filled(sock, bytearray(_SIZE.size)))
    body, *sizes = (size for (size,) in _SIZE.iter_unpack(_filled(sock, bytearray(count * _SIZE.size))))
    # torch allocates the tensors' memory, because results can depend on its alignment.
    memories = [torch.empty(size, dtype=torch.uint8, device="cpu").numpy() for size in sizes]
    return pickle.loads(_filled(sock, bytearray(body)), buffers=[_filled(sock, memory) for memory in memories])


def _filled(sock: socket.socket, buffer: Any) -> Any:
    """Read from `sock` until `buffer` is full, and return it. Raises EOFError if the connection closes first."""
    view = memoryview(buffer)
    while view:
        if not (count := sock.recv_into(view)):
            raise EOFError("the other end is gone")
        view = view[count:]
    return buffer
