"""Building blocks for framework adapters, which make a script compute the same results with and without orch.

The adapters do not infer from a script's settings what its batches, losses and totals mean. They observe:

* :mod:`.script_variables` and :mod:`.object_changes` find the script's state by comparing its variables and attributes.
  :mod:`.script_state` sends what has changed since training began to new workers and to checkpoints.
* :mod:`.whole_vs_split_batch_trial` computes real samples whole and in parts. A batch is divided only if the parts give
  the gradient of the whole, and if :mod:`.batch_part_merge_rules` can merge every other value that the passes produce.
  :mod:`.trial_passes` and :mod:`.shared_trial` run a trial's passes.
* :mod:`.framework_training_step` runs the steps, with the data of :mod:`.optimizer_step_loaders`.
  :mod:`.shared_evaluation` shares evaluations.
* :mod:`.custom_training_loop` runs the steps of a script that has a training loop of its own.
"""

from orch_core.adapters.batch_streams import as_data_loader
from orch_core.adapters.custom_training_loop import OwnLoop
from orch_core.adapters.dataloader_batch_order import Interleaved
from orch_core.adapters.framework_training_step import MicroBatchLoader, Training, ranks_of, say, start
from orch_core.adapters.main_first import from_main, main_first, wait_for_main
from orch_core.adapters.object_changes import APPEND, Snapshot
from orch_core.adapters.partial_batch_results import Outcome, Piece, count_tokens
from orch_core.adapters.script_state import EarlierState, EarlierVariables
from orch_core.adapters.script_variables import is_own, is_own_module, script_frames
from orch_core.adapters.shared_evaluation import load, share
from orch_core.adapters.variable_liveness import parsed
from orch_core.worker.internals.frame_variables import readers
from orch_core.worker.seeds import Generators

__all__ = [
    "APPEND",
    "EarlierState",
    "EarlierVariables",
    "Generators",
    "Interleaved",
    "MicroBatchLoader",
    "Outcome",
    "OwnLoop",
    "Piece",
    "Snapshot",
    "Training",
    "as_data_loader",
    "count_tokens",
    "from_main",
    "is_own",
    "is_own_module",
    "load",
    "main_first",
    "parsed",
    "ranks_of",
    "readers",
    "say",
    "script_frames",
    "share",
    "start",
    "wait_for_main",
]
