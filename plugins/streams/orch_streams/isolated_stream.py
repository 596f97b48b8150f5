"""One lane's copy of a stream, run in the environment that a DataLoader process would give it.

The copy gets its own `get_worker_info()` and its own state of the global random generators. So its samples depend
neither on the process that reads it nor on what else that process reads.
"""

import base64
import pickle
import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import ChainDataset

from orch_runtime.api.training import (
    Generators,
    WorkerInfo,
    as_rank_zero,
    bytes_of,
    decode,
    encode,
    seed_of,
    seed_sample,
    swap_worker_info,
)
from orch_streams import lane_dependence, library_workarounds
from orch_streams.lane_copies import check_apart, copy_of, parts_of

STATES_LIMIT = 16 << 20  # characters for all lanes together, because states are sent in a barrier

_SURROUNDINGS = threading.RLock()  # the worker info and the generators are global to the process


@dataclass(frozen=True, slots=True)
class Stream:
    """An iterable data set together with the settings with which one loop reads it."""

    dataset: Any
    collate: Callable[[list[Any]], Any] | None
    begin_lane: Callable[[int], None] | None  # the script's `worker_init_fn`
    processes: int  # the script's `num_workers`: loader processes per shard
    seed: int = 0  # of this loop
    epoch: int = 0
    lanes: int = 1

    @property
    def name(self) -> str:
        return type(self.dataset).__name__

    @property
    def plain_lanes(self) -> int:
        """The number of lanes that a DataLoader with the script's `num_workers` reads."""
        return self.processes or 1


class LaneInfo:
    """The object that `get_worker_info()` returns in a lane. It records reads of attributes that can split a stream."""

    def __init__(self, info: WorkerInfo) -> None:
        self._info = info
        self.asked = False
        self.splitters: set[str] = set()  # the packages that have read `num_workers`

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        self.asked |= name in ("id", "num_workers", "dataset")
        if name == "num_workers":
            self.splitters.add(str(sys._getframe(1).f_globals.get("__name__")).partition(".")[0])
        return getattr(self._info, name)


class IsolatedStream:
    """One lane's private copy of a stream. Call its methods only within :meth:`surroundings`."""

    samples: Iterator[Any]  # set by open()

    def __init__(self, stream: Stream, lane: int) -> None:
        self._stream = stream
        self._lane = lane
        self._dataset = copy_of(stream.dataset)
        parts = parts_of(self._dataset)
        library_workarounds.make_repeatable(parts, stream.seed, stream.epoch)
        library_workarounds.fit_to_lane(parts, lane, stream.lanes, stream.plain_lanes)
        self._maps = lane_dependence.BatchedMaps(parts if stream.lanes > stream.plain_lanes else ())
        self.why_no_state = library_workarounds.why_no_state(parts)
        self._seed = (seed_of("lanes", stream.seed) >> 2) + lane  # some data sets subtract the id, for a common seed
        info = WorkerInfo(id=lane, num_workers=stream.lanes, seed=self._seed, dataset=self._dataset)
        self._info = LaneInfo(info) if stream.processes or stream.lanes > 1 else None
        self._generators: Generators | None = None
        self._may_split_own_order = False  # each lane may shuffle differently, and then take its part

    @contextmanager
    def surroundings(self) -> Iterator[None]:
        """Install this lane's worker info and generator states for the duration of the context."""
        with _SURROUNDINGS, as_rank_zero():
            generators = Generators.now()
            info = swap_worker_info(self._info)
            if self._generators is None:
                seed_sample(seed_of("lane", self._seed))
                torch.default_generator.manual_seed(self._seed)
                self._seeded = Generators.now()
            else:
                self._generators.put_back()
            try:
                yield
            finally:
                self._generators = Generators.now()
                swap_worker_info(info)
                generators.put_back()

    def open(self, state: str) -> None:
        """Start iterating from a `state` that :meth:`state` returned, or from the beginning if `state` is empty."""
        if self._stream.begin_lane is not None and self._stream.processes:
            self._stream.begin_lane(self._lane)
        saved = decode(torch.frombuffer(bytearray(base64.b64decode(state)), dtype=torch.uint8)) if state else {}
        if "dataset" in saved:
            self._dataset.load_state_dict(saved["dataset"])
        self.samples = iter(self._dataset)
        if "iterator" in saved:
            self.samples.load_state_dict(saved["iterator"])
        if "generators" in saved:
            own, *others = saved["generators"]
            Generators(own.clone(), *others).put_back()

    def state(self) -> str:
        """Return the stream's state after the last sample read, as text, or "" if it has no usable state."""
        holders = {"dataset": self._dataset, "iterator": self.samples}
        if self.why_no_state or not any(map(has_state, holders.values())):
            return ""
        try:
            saved = {name: one.state_dict() for name, one in holders.items() if has_state(one)}
            if (generators := Generators.now()).moved(self._seeded):
                saved["generators"] = tuple(generators)
            text = base64.b64encode(bytes_of(encode(saved, "its state"))).decode()
        except Exception as error:  # noqa: BLE001 - plain PyTorch never calls it, so it must not end the job
            self.why_no_state = f"state_dict() cannot be used ({error})"
            return ""
        if len(text) * self._stream.lanes > STATES_LIMIT:
            self.why_no_state = f"state_dict() of all lanes together is larger than {STATES_LIMIT >> 20} MiB"
            return ""
        return text

    @property
    def why_plain_lanes(self) -> str:
        """The reason, found while reading, why the stream must not have more lanes than in a DataLoader, or ""."""
        if self._maps.change_rows:
            return lane_dependence.REGROUPS
        if self._may_split_own_order:
            return lane_dependence.DRAWS_FIRST
        return (
            lane_dependence.SPLIT_TWICE if self._info and lane_dependence.is_split_twice(self._info.splitters) else ""
        )

    @cached_property
    def knows_its_lane(self) -> bool:
        """Whether the stream appears to split itself by `get_worker_info()`. Read this only after the first sample.

        The streams in a chain or mix may not have started yet, so each of them is tried separately.
        """
        if self._info is None or self._stream.lanes == 1 or not self._info.asked:
            return False
        parts = parts_of(self._stream.dataset)
        chains = [
            part for part in parts if isinstance(part, ChainDataset) or library_workarounds.is_webdataset_mix(part)
        ]
        return all(self._splits(inner) for chain in chains for inner in chain.datasets)

    def _splits(self, dataset: Any) -> bool:
        source = IsolatedStream(replace(self._stream, dataset=dataset, begin_lane=None), self._lane)
        with source.surroundings():
            source.open("")
            return not list(islice(source.samples, 1)) or source.knows_its_lane

    def warnings(self, after_first: Generators) -> Iterator[str]:
        """Yield warnings about ways in which the stream may behave differently than in plain PyTorch.

        Call this after the first few samples. `after_first` has the generators' states after the first one. Raises
        ConfigurationError if the lanes share an open iterator.
        """
        stream = self._stream
        check_apart(stream.dataset, self._dataset)
        if not (stream.processes or has_state(self._dataset) or library_workarounds.is_webdataset(self._dataset)):
            now = vars(self._dataset)
            for name in [name for name, was in vars(stream.dataset).items() if _has_moved(was, now.get(name))][:1]:
                yield (
                    f"reading {stream.name} changes its `{name}`, but each loop reads a copy of it, as a DataLoader's "
                    f"processes do: if the next epoch should see that, change it in your loop over epochs"
                )
        drawn_once = after_first.moved(self._seeded) - after_first.moved(Generators.now())
        self._may_split_own_order = bool(drawn_once) and stream.processes <= 1 and self.knows_its_lane


def _has_moved(was: Any, now: Any) -> bool:
    """Return whether `was` is an integer or a random generator whose state differs from `now`."""
    if isinstance(was, torch.Generator) and isinstance(now, torch.Generator):
        return not torch.equal(was.get_state(), now.get_state())
    is_watched = type(was) in (int, random.Random, np.random.Generator, np.random.RandomState)
    return is_watched and (type(now) is not type(was) or pickle.dumps(was) != pickle.dumps(now))


def has_state(value: Any) -> bool:
    return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))
