"""Detection of `datasets` and WebDataset streams whose samples depend on the number of lanes.

Such a stream gets as many lanes as it would have in a DataLoader, at any shard count. Some are recognized by their
components, and others only after their first samples have been read.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch.utils.data import IterableDataset

from orch_runtime.api.patches import Patch
from orch_runtime.api.training import is_orch_module
from orch_streams.library_workarounds import is_webdataset, is_webdataset_mix, name_of

PATCH = Patch(
    "datasets.iterable_dataset.MappedExamplesIterable.function",
    reason="In orch's copy of a stream, notices a batched map() that changes the number of rows.",
)

LIBRARIES = frozenset({"datasets", "webdataset"})

REGROUPS = "its batched map() changes the number of rows, and other lanes would give it other batches"
DRAWS_FIRST = (
    "it draws random numbers before its first sample, and lanes that shuffled before they split it would lose samples"
)
SPLIT_TWICE = "both your code and the library split it by get_worker_info()"
EMPTY = "it gives no samples in more lanes"


def why_plain_lanes(parts: Iterable[Any]) -> str:
    """Return why a stream made of `parts` would give different samples in more lanes, or "" if no reason is known."""
    reasons = (_of_webdataset(part) if is_webdataset(part) else _of_datasets(part) for part in parts)
    return next(filter(None, reasons), "")


def has_own_code(parts: Iterable[Any]) -> bool:
    """Return whether `parts` include a stream of a class that is not from torch, orch or a known library."""
    packages = {_package(part) for part in parts if isinstance(part, IterableDataset)}
    return not all(map(is_orch_module, packages - LIBRARIES - {"torch"}))


def is_split_twice(packages: set[str]) -> bool:
    """Return whether a library and other code are both among the `packages` that asked for the number of lanes."""
    return bool(packages & LIBRARIES and packages - LIBRARIES)


class BatchedMaps:
    """A monitor of whether a stream's batched `map()` functions change the number of rows, as packing does."""

    def __init__(self, parts: Iterable[Any]) -> None:
        self.change_rows = False
        for part in parts:
            is_map = type(part).__name__ == "MappedExamplesIterable"
            if is_map and part.batched and not inspect.iscoroutinefunction(part.function):
                PATCH.set(part, "function", self._watched(part.function))

    def _watched(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(batch: Any, *args: Any, **options: Any) -> Any:
            before = _rows(batch)  # the function may change the batch in place
            result = function(batch, *args, **options)
            after = _rows(batch if result is None else result)
            self.change_rows |= after is not None and after != before
            return result

        return call


def _of_datasets(part: Any) -> str:
    known = getattr(part, "__dict__", {}) if _package(part) == "datasets" else {}
    if (strategy := known.get("stopping_strategy")) in ("first_exhausted", "all_exhausted"):
        return f'interleave_datasets() would apply "{strategy}" to each lane (orch.mixed() reads every row once)'
    if known.get("drop_last_batch"):
        return "drop_last_batch=True would drop rows in each lane"
    if known.get("with_indices"):
        return "with_indices=True would count from 0 in each lane"
    if known.get("world_size", 1) > 1:
        return "split_dataset_by_node() would choose other rows in each lane"
    return ""


def _of_webdataset(part: Any) -> str:
    known = getattr(part, "__dict__", {})
    stages = [name_of(stage) or type(stage).__name__ for stage in known.get("pipeline", ())]
    if is_webdataset_mix(part) and not part.longest:
        return f"{type(part).__name__} would end each lane with its shortest source (longest=True reads all samples)"
    if stages.count("split_by_worker") > 1:
        return "it applies split_by_worker twice"
    if "SimpleShardList" in stages and "split_by_worker" not in stages:
        return "a WebDataset in it lacks split_by_worker"
    if known.get("nsamples", 0) > 0 and not any(stage.startswith("ResampledShard") for stage in stages):
        return "with_epoch() would choose other samples in each lane, unless resampled=True"
    if name_of(known.get("f")) == "islice":
        return "slice() would apply to each lane"
    if name_of(known.get("f")) == "_batched" and not part.kw.get("partial", True):
        return "batched(partial=False) would drop samples in each lane"
    return ""


def _rows(batch: Any) -> int | None:
    """Return the length of a table, a column or a mapping of columns, or None if it has none."""
    column = next(iter(batch.values()), None) if isinstance(batch, Mapping) else batch
    try:
        return len(column)  # type: ignore[arg-type]
    except TypeError:
        return None


def _package(value: Any) -> str:
    return type(value).__module__.partition(".")[0]
