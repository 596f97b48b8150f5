"""What streams of well-known libraries need, so that a lane can be read again. None of them is imported for it."""

from collections.abc import Iterable
from typing import Any

from orch_core.worker.seeds import seed_of

FORGETS_BUFFER = "state_dict() lacks what is in the buffer of its shuffle(), unlike that of orch.shuffled()"


def make_repeatable(parts: Iterable[Any], seed: int, epoch: int) -> None:
    """WebDataset shuffles by the clock, and counts epochs by itself.

    `parts`: of one lane's copy. `seed`: equal in all lanes, as files may be shuffled before the split.
    """
    for number, part in enumerate(one for one in parts if is_webdataset(one)):
        own, known = seed_of("webdataset", seed, number) >> 32, getattr(part, "__dict__", {})
        if name_of(known.get("f")) == "_shuffle" and part.kw.get("seed") is None and part.kw.get("rng") is None:
            part.kw["seed"] = own
        elif known.get("deterministic") is False:
            part.deterministic, part.seed = True, own
        elif known.get("epoch") == -1:
            part.epoch += epoch


def fit_to_lane(parts: Iterable[Any], lane: int, lanes: int, processes: int) -> None:
    """WebDataset takes a lane without a file for a mistake, and `with_epoch` counts for each of `processes`."""
    for part in parts:
        if is_webdataset(part) and hasattr(part, "pipeline") and lanes != processes:
            part.pipeline = [stage for stage in part.pipeline if name_of(stage) != "check_empty"]
            if part.nsamples > 0:
                part.nsamples = len(range(lane, part.nsamples * processes, lanes))
                part.repetitions *= bool(part.nsamples)


def why_one_lane(parts: Iterable[Any]) -> str:
    """Why the stream must not be split; "" if nothing is known against it."""
    cuts = any(type(part).__name__ in ("SkipExamplesIterable", "TakeExamplesIterable") for part in parts)
    return "its skip() and take() would mean other samples in several: choose files instead" if cuts else ""


def why_no_state(parts: Iterable[Any]) -> str:
    """Why the data set's own state must not be used; "" if nothing is known against it."""
    return FORGETS_BUFFER if any(type(part).__name__ == "BufferShuffledExamplesIterable" for part in parts) else ""


def is_webdataset(value: Any) -> bool:
    return any(base.__module__.startswith("webdataset") for base in type(value).__mro__)


def is_webdataset_mix(value: Any) -> bool:
    return is_webdataset(value) and hasattr(value, "datasets") and hasattr(value, "longest")


def name_of(function: Any) -> str:
    return str(getattr(function, "__name__", ""))
