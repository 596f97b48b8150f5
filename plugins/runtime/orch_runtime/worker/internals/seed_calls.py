"""A record of the seeds that a script has given to the global generators of torch, NumPy and ``random``.

Only torch's generator remembers its seed, so the seeding functions are wrapped.
"""

import random
from collections.abc import Callable
from functools import partial
from numbers import Integral
from typing import Any
from weakref import WeakMethod

import numpy as np
import torch

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.manual_seed",
    "torch.random.manual_seed",
    "numpy.random.seed",
    "random.seed",
    reason="Notices the script's own seeds, which decide the order of the samples and the random numbers of training.",
)

TORCH = "torch"
NUMPY = "numpy"
PYTHON = "python"
LARGEST_CHOSEN = 2**40  # torch's default seed is a random number of 64 bits, and almost never smaller than this

# The original functions, for orch's own seeds.
seed_numpy = np.random.seed
seed_python = random.seed

#: The script's latest seed for each generator that it has seeded, as text.
given: dict[str, str] = {}
_listener: WeakMethod[Callable[[], None]] | None = None
_is_watching = False


def watch(listener: Callable[[], None] | None = None) -> None:
    """Start a new record, and call the method `listener` after each of the script's calls, in place of earlier ones."""
    global _listener, _is_watching
    if not _is_watching:
        # Dynamo protects `torch.manual_seed` from being compiled only if both names are the same function.
        aliases = (torch.random,) if torch.manual_seed is torch.random.manual_seed else ()
        PATCH.replace_function("manual_seed", partial(_record, TORCH), torch, *aliases)
        PATCH.replace_function("seed", partial(_record, NUMPY), np.random)
        PATCH.replace_function("seed", partial(_record, PYTHON), random)
    _is_watching = True
    _listener = None if listener is None else WeakMethod(listener)
    given.clear()


def so_far() -> dict[str, str]:
    """Return the seeds that the script has given, also if nothing was watching, as under plain Python."""
    return dict(given) if _is_watching else read_from_generators()


def read_from_generators() -> dict[str, str]:
    """Return the seeds that the generators' states show. NumPy and ``random`` show theirs only until they are used."""
    torch_seed = torch.initial_seed()
    seeds = {TORCH: torch_seed if torch_seed < LARGEST_CHOSEN else None, NUMPY: _numpy_seed(), PYTHON: _python_seed()}
    return {name: str(seed) for name, seed in seeds.items() if seed is not None}


def _record(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    seed = next(iter((*args, *kwargs.values())), None)
    if seed is None:  # the script asks for any seed
        given.pop(name, None)
        return result
    if name == TORCH:
        seed = torch.initial_seed()
    given[name] = str(int(seed)) if isinstance(seed, Integral) else repr(seed)
    if _listener is not None and (listener := _listener()) is not None:
        listener()
    return result


def _numpy_seed() -> int | None:
    state: Any = np.random.get_state(legacy=False)
    if state["bit_generator"] != "MT19937":
        return None
    words = state["state"]["key"]
    unused: Any = np.random.RandomState(words[0]).get_state()  # an integer seed is the state's first word
    return int(words[0]) if np.array_equal(unused[1], words) else None


def _python_seed() -> int | None:
    """Return the seed of ``random``, if that is an integer of 32 bits and no number has been drawn since.

    This undoes both rounds of the Mersenne Twister's `init_by_array` for one word, and checks the result.
    """

    def spread(word: int, factor: int) -> int:
        return (word ^ word >> 30) * factor % 2**32

    state = random.getstate()[1]
    fourth, fifth = ((state[at] + at) % 2**32 ^ spread(state[at - 1], 1566083941) for at in (4, 5))
    start: Any = np.random.RandomState(19650218).get_state()
    seed = (fifth - (int(start[1][5]) ^ spread(fourth, 1664525))) % 2**32
    return seed if random.Random(seed).getstate()[1] == state else None
