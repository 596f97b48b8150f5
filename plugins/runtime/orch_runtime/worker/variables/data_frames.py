"""Dictionary-like access to the contents of a pandas DataFrame or Series, such as a script's table of metrics."""

import json
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np

from orch_core.contracts.errors import LoopError

WATCHED_CELLS = 256  # the most of a table that is read in every step
SAVED_CELLS = 100_000  # a larger table is a data set, of which only the shape is compared

TOO_LARGE = (
    "a pandas table has changed its shape during training, and has more than {cells:,} cells, so it cannot be sent to "
    "a new worker or stored in a checkpoint: keep such data in a list or an array"
)


def is_data_frame(value: Any) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and type(value) in (getattr(pandas, "DataFrame", None), getattr(pandas, "Series", None))


class FrameContents:
    """The labels, types and cells of `frame`, as a mapping with the one key "contents".

    A cell that is no number, text or list becomes the text that a CSV file would have.
    """

    def __init__(self, frame: Any) -> None:
        self._frame = frame

    def items(self) -> Iterable[tuple[str, Any]]:
        frame = self._frame
        if frame.size > SAVED_CELLS:
            return [("contents", json.dumps({"shape": frame.shape}))]
        table = frame.to_frame(frame.name) if frame.ndim == 1 else frame
        types = {"index type": str(table.index.dtype), "types": [*map(str, table.dtypes)]}
        return [("contents", json.dumps({"table": table.to_dict("tight"), **types}, default=_plain))]

    def __setitem__(self, name: str, text: Any) -> None:
        frame = self._frame
        contents = json.loads(str(text))  # which refuses the stand-in for a value of one shard
        if "shape" in contents:
            if contents["shape"] != [*frame.shape]:
                raise LoopError(TOO_LARGE.format(cells=SAVED_CELLS))
            return
        table = sys.modules["pandas"].DataFrame.from_dict(contents["table"], orient="tight")
        for number, kind in enumerate(contents["types"]):
            table.isetitem(number, table.iloc[:, number].astype(kind))
        if table.index.nlevels == 1:
            table.index = table.index.astype(contents["index type"])
        frame.__init__(table.iloc[:, 0] if frame.ndim == 1 else table)  # the script's other names see it, too


def _plain(cell: Any) -> Any:
    return cell.item() if isinstance(cell, np.number | np.bool_) else str(cell)
