"""The idioms of training scripts, and the choice of idioms and faults from a seed."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

KINDS = ("own", "accelerate", "trainer", "lightning")
#: The places of `probe.reach` at which a worker is killed, each with its weight and its possible numbers.
PLACES = {
    "forward": (5, range(1, 11)),  # the number is that of the worker's last step
    "step": (4, range(1, 12)),
    "step-done": (4, range(1, 12)),
    "epoch": (3, range(3)),
    "epoch-done": (2, range(3)),
    "save": (5, range(3)),  # only in scripts that have it
    "end": (1, range(1)),
}
LAST_STOP = 8  # leaves some steps to the resumed job


@dataclass(frozen=True, slots=True)
class Idiom:
    """Something that real training scripts do.

    Attributes:
        kinds: The kinds of scripts in which the idiom is correct.
        chance: The probability that such a script has the idiom, unless an earlier idiom excludes it.
        is_limit: Whether orch may refuse the idiom, or has to repeat steps for it after a kill. These idioms are rare.
        add: Code to append to slots of the skeleton. ``main_step`` adds main-only code to ``step``, and so on.
        replace: Code that replaces slots. Idioms that replace the same slot exclude each other.
        files: Files that exist before the script starts.
        continued: Patterns of files with a time in their path, which a process with a later clock continues elsewhere.
    """

    name: str
    kinds: Sequence[str] = KINDS
    chance: float = 0.2
    is_limit: bool = False
    add: Mapping[str, str] = field(default_factory=dict)
    replace: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    continued: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Point:
    """The place in a script at which a fault happens, when the worker in `slot` first reaches it."""

    slot: str
    place: str
    number: int

    def __str__(self) -> str:
        return f"{self.slot} at {self.place} {self.number}"


@dataclass(frozen=True, slots=True)
class Case:
    """A script and its faults. With `min_workers` 1, the survivor of a kill may finish before a replacement joins."""

    kind: str
    idioms: Sequence[Idiom]
    kill: Point
    stop: Point
    min_workers: int = 2
    mutant: str = ""  # a fault to put back into orch: see `mutants`


IDIOMS = {
    name: Idiom(name, **fields)
    for topic in ("setups", "loops", "state", "outputs", "results")
    for name, fields in tomllib.loads((Path(__file__).parent / "idioms" / f"{topic}.toml").read_text()).items()
}


def draw(seed: int) -> Case:
    """Return the case of a seed. Each idiom has its own generator, so a new idiom leaves the other choices alone."""
    kind, idioms = KINDS[seed % len(KINDS)], list[Idiom]()
    for idiom in IDIOMS.values():
        fits = kind in idiom.kinds and not any(idiom.replace.keys() & other.replace.keys() for other in idioms)
        if fits and Random(f"{seed} {idiom.name}").random() < idiom.chance:
            idioms.append(idiom)
    random = Random(seed)
    stop = Point("w0", "step", random.randint(1, LAST_STOP))
    slot, min_workers = "w0" if random.random() < 0.8 else "w1", 2 if random.random() < 0.7 else 1
    saves = slot == "w0" and kind != "own" and IDIOMS["atomic_save"] in idioms  # `run.once` chooses any worker
    places = [place for place in PLACES if saves or place != "save"]
    (place,) = random.choices(places, [PLACES[place][0] for place in places])
    if place == "end" and kind in ("trainer", "lightning"):  # only the main worker runs the end of such a script
        slot = "w0"
    return Case(kind, idioms, Point(slot, place, random.choice(PLACES[place][1])), stop, min_workers)
