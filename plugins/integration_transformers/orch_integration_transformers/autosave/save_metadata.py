"""The metadata that is stored with each autosave of a Trainer."""

import json
import sys
from dataclasses import asdict, dataclass, field

from orch_torchrun.api import Record

FINISHED = sys.maxsize  # the epoch of the save with a training's result, so that a resume enters no epoch


@dataclass(frozen=True, slots=True)
class SaveMetadata:
    """The metadata of a Trainer's autosave: position, settings and checksums. Defaults apply to older saves."""

    step: int
    epoch: int  # the Trainer would derive this and the next field from `step`, which is wrong for a stream
    steps_in_epoch: int
    ranks: int
    samples: int  # of a step, on all ranks
    settings: dict[str, str]  # see `compared_settings`
    checksums: dict[str, int]
    trainable: list[bool]  # of the model's parameters, because a callback may freeze some
    is_training: bool  # the model's mode, which matters to the script's code after `train`
    makes_data: bool = True  # see `own_data`
    has_own_state: bool = True  # the save has state that the Trainer's checkpoints lack
    has_paused: bool | None = None  # a later job continues the training, although `train` returns; None: unknown
    is_before_epoch: bool = False  # `on_epoch_begin` has not been called for `epoch`
    stoppers: list[str] = field(default_factory=list)  # the classes of the callbacks that have asked for the pause
    lost_best: str = ""  # the best checkpoint, if a resume has not found it

    @staticmethod
    def of(record: Record) -> SaveMetadata:
        return SaveMetadata(**json.loads(record.facts))

    def encode(self) -> str:
        return json.dumps(asdict(self))
