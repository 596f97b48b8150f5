"""The settings that a part passes to its scripts, and the files in which the scripts reply."""

import json
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

STEPS = 160  # of each training whose weights are compared
COMPARED_STEPS = 8  # with the CPU; these have no dropout, because each kind of device draws other random numbers
OVERFLOW_EVERY = 5  # steps, from step 0 on, in a loop with a GradScaler
KILL_REQUEST = "kill"  # the self-test creates this file to make the first main worker wait for a kill in an exchange
KILL_NOTICE = "kill-after-{}"  # the main worker renames the request, to tell all workers the last step before the kill
RESULT = "result.json"  # the script's measurements, or under the key "skip" the reason why it cannot train
STEP_LOG = "steps"  # a line for each step, with its number and the monotonic time


@dataclass(frozen=True, slots=True)
class Settings:
    """What a script trains, and where.

    Attributes:
        kind: The type of the device on which the script must train, such as "cuda" or "cpu".
        modules: The modules of `--import`, which add that device to PyTorch.
        module_folder: The user's working directory, which may contain those modules.
        shards: The number of parts of each batch.
        precision: The name of the dtype for autocast, or "float32" for none.
        compiles: Whether the model runs under `torch.compile`.
    """

    kind: str
    modules: tuple[str, ...]
    module_folder: str
    shards: int = 1
    precision: str = "float32"
    compiles: bool = False

    def as_argument(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_arguments(cls) -> Self:
        """Return the settings in the script's first argument."""
        fields = json.loads(sys.argv[1])
        return cls(**fields | {"modules": tuple(fields["modules"])})


def read_steps(folder: Path) -> list[tuple[int, float]]:
    """Return the number and the time of each step in a folder's step log."""
    path = folder / STEP_LOG
    whole = path.read_text().rpartition("\n")[0] if path.exists() else ""  # the last line may be half written
    return [(int(step), float(at)) for step, at in map(str.split, whole.splitlines())]
