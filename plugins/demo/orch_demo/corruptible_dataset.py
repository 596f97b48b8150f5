"""Sample files for `script/night.py`. Workers memory-map them, so changes affect a running training."""

import random
from array import array
from pathlib import Path

PATTERNS = 10
PIXELS = 64
SAMPLES = 12_000
NOISE = 2.5  # times a pattern's own contrast


class Samples:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True)
        draw = random.Random(7)
        clean = [[draw.gauss(0, 1) for _ in range(PIXELS)] for _ in range(PATTERNS)]
        self._labels = array("q", (draw.randrange(PATTERNS) for _ in range(SAMPLES)))
        self._pixels = array("f", (dot + NOISE * draw.gauss(0, 1) for label in self._labels for dot in clean[label]))
        for name in ("pixels", "labels"):
            (folder / name).touch()
        self.write()

    def write(self) -> None:
        """Write the correct pixels and labels."""
        self._put("pixels", self._pixels)
        self._put("labels", self._labels)

    def spoil(self) -> None:
        """Overwrite all pixels with NaN, as a preprocessing bug that divides by zero would."""
        self._put("pixels", array("f", [float("nan")]) * len(self._pixels))

    def mislabel(self) -> None:
        """Overwrite all labels with a class for which the network has no output."""
        self._put("labels", array("q", [PATTERNS]) * len(self._labels))

    def _put(self, name: str, values: array[float] | array[int]) -> None:
        with (self.folder / name).open("r+b") as file:  # never truncate: processes that map the file would crash
            file.write(values.tobytes())
