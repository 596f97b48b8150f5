"""Agreement on the states of the random generators from which a script's loaders draw their order.

Every worker runs the script's set-up, but a later set-up may draw fewer random numbers than the first, for example
because it finds the data that the first has generated. Its loader would shuffle differently. So all workers start from
the states that the first main worker had when it reached the training loop, and checkpoints keep those states.

A resumed job inherits a generator's state only if its set-up has given that generator the same seed. So an edited seed
applies, and a checkpoint without these states resumes with the script's own.
"""

import base64
import functools
import json
import random
import sys
import zlib
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, TypedDict

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from orch_adapters.batch_order import follows_from_epoch, sampler_chain
from orch_adapters.own_generators import KeptGenerators, OwnGenerators
from orch_runtime.api.training import AdapterSession, Generators, Run, adapter_session
from orch_runtime.api.variables import GeneratorState

DECISION = "the generators of the data's order"
KINDS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
MOST_DRAWS = 1 << 24  # two states of a Mersenne Twister that are further apart count as differently seeded
CHUNK_DRAWS = 1 << 20

_derived: list[tuple[torch.Generator, int]] = []  # each with the seed of the global generator that has seeded it


class Recorded(TypedDict):
    """A generator's compressed state, and its seed as text. The seed is None if the generator does not remember it."""

    state: str
    seed: str | None


def derived_generator() -> torch.Generator:
    """Return a new generator for a sampler, seeded with a number from PyTorch's global generator."""
    generator = torch.Generator().manual_seed(int(torch.empty((), dtype=torch.int64).random_()))
    _derived.append((generator, torch.initial_seed()))
    return generator


def agree_on_order(
    session: AdapterSession, run: Run, loaders: Sequence[Any], start: Generators, *, is_plain: bool
) -> list[dict[str, Any]]:
    """Give the generators of `loaders` the job's states, and return keyword arguments for each one's `EpochOrder`.

    Call this once, before training. `start` has the global generators at the end of this worker's set-up. `is_plain`
    says whether the loaders are DataLoaders with PyTorch's standard iteration behavior.
    """
    shufflers = [_shufflers_of(loader, is_plain=is_plain) for loader in loaders]
    own = [dict(_own_generators(parts, number)) for number, parts in enumerate(shufflers)]
    if parts := [*chain(*shufflers)]:
        uses_only_torch = all(type(part).__module__ == "torch.utils.data.sampler" for part in parts)
        start = _inherit(session, start, dict(ChainMap(*own)), uses_only_torch=uses_only_torch)
    progress = [*map(OwnGenerators, own)]
    if any(own):
        run.keep(order=KeptGenerators(progress))
        session.prepared.internal.add("keep(order)")
    return [{"generators": start, "own_generators": generators} for generators in progress]


def keeps_workers(loader: Any) -> bool:
    """Return whether only the first loop over `loader` draws a seed for its processes, which shifts later shuffles."""
    return bool(getattr(loader, "persistent_workers", False)) and knows_persistence(adapter_session())


def draws_order_seed(loader: Any) -> bool:
    """Return whether each loop over `loader` draws the seed of its order from PyTorch's global generator."""
    sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    draws = type(sampler) is torch.utils.data.RandomSampler and sampler.generator is None
    return draws and knows_persistence(adapter_session())  # a job keeps the order with which it began


@functools.lru_cache(maxsize=1)
def knows_persistence(session: AdapterSession) -> bool:
    """Return False for a job that began before release 0.2.0. It keeps its order, in which every loop draws a seed."""
    return session.decisions.decide_at_first_start("persistent loaders", True, earlier=False)


def record(generator: Any) -> Recorded:
    """Return the state and the seed of one of PyTorch's, NumPy's or Python's generators, as JSON values."""
    ((_, state),) = GeneratorState(generator).items()
    packed = zlib.compress(state.encode() if isinstance(state, str) else state)
    return Recorded(state=base64.b64encode(packed).decode(), seed=_seed_of(generator))


def has_same_seed(one: Recorded, other: Recorded) -> bool:
    """Return whether two generators were seeded alike, however many numbers each has produced since.

    The Mersenne Twisters of Python and NumPy forget their seed. But two with the same seed produce the same sequence,
    so the one that is behind reaches the other's next numbers.
    """
    if one["seed"] is not None or other["seed"] is not None:
        return one["seed"] == other["seed"]
    return one == other or _reaches(one, other) or _reaches(other, one)


def _shufflers_of(loader: Any, *, is_plain: bool) -> list[Any]:
    """Return the parts of `loader` that may draw random numbers when orch asks for an epoch's order."""
    if is_plain and isinstance(loader.dataset, IterableDataset):  # a stream gets the job's seeds
        return []
    if is_plain and loader.batch_sampler is not None:
        parts = sampler_chain(loader.batch_sampler)
        return [part for part in parts if type(part) is not BatchSampler and not follows_from_epoch(part)]
    wrapped = [value for value in getattr(loader, "__dict__", {}).values() if isinstance(value, DataLoader)]
    return [part for outer in (loader, *wrapped) for part in sampler_chain(outer)]


def _inherit(
    session: AdapterSession, start: Generators, of_samplers: Mapping[str, Any], *, uses_only_torch: bool
) -> Generators:
    """Give the generators `of_samplers` the job's states, and return the job's version of the global ones, `start`."""
    of_torch = torch.Generator().set_state(start.torch)
    of_numpy = np.random.RandomState()
    of_numpy.set_state(start.numpy)
    of_python = random.Random()
    of_python.setstate(start.python)
    generators: dict[str, Any] = {"torch": of_torch, **of_samplers}
    if not uses_only_torch:
        generators |= {"numpy.random": of_numpy, "random": of_python}
    own = {name: record(generator) for name, generator in generators.items()}

    def update(earlier: Mapping[str, Recorded]) -> dict[str, Recorded]:
        kept = {name: earlier[name] for name in own if name in earlier and has_same_seed(own[name], earlier[name])}
        if session.is_main and (names := ", ".join(name for name in own if name in earlier and name not in kept)):
            print(f"orch: the script has a new seed for {names}, which may reorder the data", file=sys.stderr)
        return own | kept

    for name, recorded in session.decisions.hand_down(DECISION, own, update).items():
        if name in own and recorded != own[name]:
            GeneratorState(generators[name])["state"] = _state_of(recorded)
    return Generators(of_torch.get_state(), of_numpy.get_state(), of_python.getstate())


def _own_generators(shufflers: Sequence[Any], loader: int) -> Iterator[tuple[str, Any]]:
    """Yield the generators that are attributes of `shufflers`, each with a name that is the same on all workers."""
    for number, part in enumerate(shufflers):
        for name, value in getattr(part, "__dict__", {}).items():
            if type(value) in KINDS:
                yield f"{type(part).__name__}.{name} ({_library_of(value)} {loader}.{number})", value


def _library_of(generator: Any) -> str:
    return "RandomState" if isinstance(generator, np.random.RandomState) else type(generator).__module__.split(".")[0]


def _seed_of(generator: Any) -> str | None:
    if isinstance(generator, torch.Generator):
        return str(next((seed for derived, seed in _derived if derived is generator), generator.initial_seed()))
    if isinstance(generator, np.random.Generator):
        return f"{type(generator.bit_generator).__name__} {getattr(generator.bit_generator, 'seed_seq', None)}"
    return None


def _state_of(recorded: Recorded) -> bytes:
    return zlib.decompress(base64.b64decode(recorded["state"]))


def _reaches(behind: Recorded, ahead: Recorded) -> bool:
    """Return whether the Mersenne Twister `behind` produces the next numbers of `ahead` within `MOST_DRAWS` draws."""
    source = _twister(behind)
    target = _twister(ahead)
    if source is None or target is None:
        return False
    wanted = target.random_raw(4)
    tail = wanted[:0]
    for _ in range(MOST_DRAWS // CHUNK_DRAWS):
        numbers = np.concatenate([tail, source.random_raw(CHUNK_DRAWS)])
        if any(np.array_equal(numbers[at : at + len(wanted)], wanted) for at in np.flatnonzero(numbers == wanted[0])):
            return True
        tail = numbers[-len(wanted) :]
    return False


def _twister(recorded: Recorded) -> np.random.MT19937 | None:
    """Return a Mersenne Twister in the recorded state of a `random.Random` or `RandomState`, if that uses one."""
    match json.loads(_state_of(recorded)):
        case [_, [*key, position], _] | {"bit_generator": "MT19937", "state": {"key": key, "pos": position}}:
            twister = np.random.MT19937()
            twister.state = {"bit_generator": "MT19937", "state": {"key": np.array(key, np.uint32), "pos": position}}
            return twister
    return None
