"""The entry point of the loader for streams. Every job imports this module, and only one with a stream the rest."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    from orch_runtime.api.training import Loader, Prepared, StepDriver


@hookimpl
def orch_make_loader(
    dataset: object, options: Mapping[str, Any], steps: StepDriver, prepared: Prepared
) -> Loader | None:
    from torch.utils.data import IterableDataset

    if not isinstance(dataset, IterableDataset):
        return None
    from orch_streams.stream_loader import StreamLoader

    return StreamLoader(dataset, steps=steps, prepared=prepared, **options)
