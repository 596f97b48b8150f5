"""The entry point of the loader for streams. Every job imports this module, and only one with a stream the rest."""

from collections.abc import Mapping
from typing import Any

from orch_core.hookspecs import hookimpl


@hookimpl
def orch_make_loader(dataset: Any, options: Mapping[str, Any], steps: Any, prepared: Any) -> object | None:
    from torch.utils.data import IterableDataset

    if not isinstance(dataset, IterableDataset):
        return None
    from orch_streams.stream_loader import StreamLoader

    return StreamLoader(dataset, steps=steps, prepared=prepared, **options)
