"""The records about runs and checkpoints in a store, from which :mod:`.ancestry` derives a job's history."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, cast

from orch_core.contracts.checkpoint import Checkpoint
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.names import run_of
from orch_runtime.protocol.keep_best import Metric


class Trust(StrEnum):
    """The result of checking whether all workers had the same training state as the one in a checkpoint."""

    COMPARED = "compared"
    NOT_COMPARED = "not compared"
    IN_DOUBT = "in doubt"


@dataclass(frozen=True, slots=True)
class Recipe:
    """The inputs that determine the result of training: the script, its seed, arguments and code, and the options.

    The last four fields are hashes, or empty if they are not recorded.
    """

    script: str = ""
    seed: int = 0
    args: str = ""
    source: str = ""  # of the script's own file
    code: str = ""  # of all pinned files
    options: str = ""  # of `result_options`; releases up to 0.1.1 lack it

    def is_same(self, other: Recipe) -> bool:
        """Return whether two runs are known to have the same code, arguments, seed and options.

        Earlier orch releases did not record the options. For their runs, only the script, arguments and seed are
        compared.
        """
        if not self.args or (self.args, self.seed) != (other.args, other.seed):
            return False
        if self.options and other.options:
            return (self.options, self.code or self.source) == (other.options, other.code or other.source)
        return self.source == other.source != ""


@dataclass(frozen=True, slots=True)
class Start:
    """A record in the checkpoint store that a job has begun to train, from which checkpoint and with which inputs.

    Another one is written when all workers restart after a code update or a rollback.
    """

    run: str
    origins: tuple[str, ...] = ()  # the checkpoints from which it and its ancestors were resumed, oldest first
    recipe: Recipe = Recipe()
    place: str = ""  # a digest of the job's name and checkpoint location
    goes_back: bool = False  # the user has named the last of the origins
    generation: int = 0
    returns: tuple[tuple[int, int], ...] = ()  # for each update and rollback: its step, and the last view before it
    start_options: Any = None  # as in a manifest


@dataclass(frozen=True, slots=True)
class Entry:
    """The description of one checkpoint in a store, derived from its manifest."""

    summary: Checkpoint
    start: Start | None = None  # the manifest's copy of its run's record; None if the manifest cannot be read
    damage: str = ""  # why it cannot be loaded
    trust: Trust = Trust.NOT_COMPARED
    is_copy: bool = False  # `orch checkpoint copy` has written it
    is_end: bool = False  # the script has done all its epochs or steps
    is_final: bool = False  # the script has done all its epochs or steps, or has ended training early
    spoilt: str = ""  # a weight that is not finite
    metric: Metric | None = None  # of ``--keep-best``
    #: Empty if the manifest cannot be read.
    manifest: Manifest = field(default_factory=lambda: cast("Manifest", {}), compare=False, repr=False)

    @property
    def name(self) -> str:
        return self.summary.name

    @property
    def run(self) -> str:
        return run_of(self.name)
