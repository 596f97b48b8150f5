"""The samples of `script/night.py`: files that workers have mapped, so what is written there is what they train on."""

import random
from array import array
from pathlib import Path

PATTERNS, PIXELS, SAMPLES = 10, 64, 12_000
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
        """As they should be."""
        self._put("pixels", self._pixels)
        self._put("labels", self._labels)

    def spoil(self) -> None:
        """As a program leaves them that divides by a contrast of zero."""
        self._put("pixels", array("f", [float("nan")]) * len(self._pixels))

    def mislabel(self) -> None:
        """With a pattern that the network has no output for."""
        self._put("labels", array("q", [PATTERNS]) * len(self._labels))

    def _put(self, name: str, values: "array[float] | array[int]") -> None:
        with (self.folder / name).open("r+b") as file:  # never shorter: who has it mapped would die
            file.write(values.tobytes())
