"""A stand-in for ``ProcessGroupNCCL`` among threads, which records each breach of the rules of PyTorch and NCCL.

The rules come from PyTorch's `ProcessGroupNCCL.cpp`, `NCCLUtils.cpp` and `cuda/nccl.cpp`, and from the chapter "Fault
Tolerance" of NCCL's guide:

* A watchdog thread polls the communicator during calls, unless TORCH_NCCL_BLOCKING_WAIT is set.
* The first call passes rank 0's ID through the store, and then waits for all ranks. Only a timeout ends that wait.
* No other thread may be in a call during an abort, and only an abort frees a communicator or ends its kernel.
* A call with `asyncOp = False` runs in the current stream, and returns None.
* On ROCm, and without lists of sizes, an all-to-all fails on a non-blocking communicator.
"""

import os
import threading
import uuid
from collections import defaultdict
from types import SimpleNamespace

import torch


class FakeNccl:
    """The state that all ranks share. Tests set the faults, and call :meth:`expire` to cause a timeout."""

    def __init__(self):
        self.breaches = []
        self.groups = []
        self.spins = False  # kernels never end, as with broken peer-to-peer access
        self.error = lambda group: ""  # the error of a group's initialization
        self.absent = lambda group: False  # whether a rank fails to arrive at its next call, as if it had died
        self._changed = threading.Condition()
        self._arrived = defaultdict(dict)
        self._expirations = 0

    def __call__(self, store, rank, size, options):
        if os.environ.get("TORCH_NCCL_BLOCKING_WAIT") != "1":
            self.breaches.append("the watchdog polls the communicator")
        if int(os.environ.get("TORCH_NCCL_NONBLOCKING_TIMEOUT", "1800")) > 300:
            self.breaches.append("a rank may spin for a long time")
        is_blocking = bool(int(os.environ.get("NCCL_COMM_BLOCKING", options.config.blocking)))
        if is_blocking and torch.version.hip is None:
            self.breaches.append("a call has no time limit")
        self.groups.append(group := Group(self, store, rank, size, is_blocking))
        return group

    @staticmethod
    def Options():
        return SimpleNamespace(config=SimpleNamespace(blocking=1))

    @property
    def living(self):
        return [group for group in self.groups if not group.aborted]

    def is_idle(self):
        """Return whether the calling thread's stream is free of kernels."""
        return all(group.spins_in is not threading.current_thread() for group in self.living)

    def expire(self):
        """Make the calls that wait now time out."""
        with self._changed:
            self._expirations += 1
            self._changed.notify_all()

    def meet(self, group, value):
        """Wait until all ranks have arrived at this call, and return their values."""
        with self._changed:
            values, expirations = self._arrived[group.id, group.calls], self._expirations
            group.calls += 1
            if not self.absent(group):
                values[group.rank] = value
            group.waits = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: len(values) == group.size or self._expirations > expirations)
            group.waits = False
            if len(values) < group.size:
                raise RuntimeError("NCCL timeout in: NCCLUtils.cpp")
            return [values[rank] for rank in range(group.size)]


class Group:
    def __init__(self, nccl, store, rank, size, is_blocking):
        self._nccl, self._store, self.rank, self.size, self._is_blocking = nccl, store, rank, size, is_blocking
        self.environment = dict(os.environ)
        self.id, self.calls, self.spins_in = None, 0, None
        self.aborted = self.waits = self._in_call = False

    def alltoall_base(self, into, value, receives, sends, options):
        if not self._is_blocking and (torch.version.hip is not None or not sends):
            raise RuntimeError("NCCL Error 7: NCCL operation in progress")
        self._call(into, value.clone().split(sends), options, lambda parts: parts[self.rank])

    def _allgather_base(self, into, value, options):
        self._call(into, value.clone(), options, lambda whole: whole)

    def abort(self):
        if self._in_call:
            self._nccl.breaches.append("an abort during a call")
        self.aborted = True

    def _call(self, into, value, options, pick):
        if options.asyncOp or self.aborted or self._in_call:
            self._nccl.breaches.append("a call in another stream, after an abort, or during a call")
        self._in_call = True
        try:
            if self.id is None:
                self._initialize()
            if self._nccl.spins:
                self.spins_in = threading.current_thread()
            else:
                into.copy_(torch.cat([pick(one) for one in self._nccl.meet(self, value)]))
        finally:
            self._in_call = False

    def _initialize(self):
        if self.rank:
            self.id = self._store.get("0")
        else:
            self._store.set("0", unique := uuid.uuid4().bytes)
            self.id = unique
        self._nccl.meet(self, None)
        if error := self._nccl.error(self):
            raise RuntimeError(error)
