"""Building blocks for framework adapters, which make a script compute the same results with and without orch.

A framework adapter runs a script for a library such as Lightning on orch. It does not infer from the script's settings
what its batches, losses and totals mean. It observes the running script instead. Below, the main worker is the worker
that saves and logs, like rank 0 under torchrun.

* The runtime finds the variables that the script changes (:mod:`orch_runtime.api.variables`), and tests whether a batch
  may be split into shards (:mod:`orch_runtime.api.trials`). :mod:`.shared_trial` divides that test among the workers.
* :mod:`.training` runs the steps, and :mod:`.micro_batches` loads their data. :mod:`.shared_evaluation` distributes
  evaluation batches among the workers. :mod:`.order_generators` and :mod:`.own_generators` make them shuffle alike.
* :mod:`.custom_loop` runs the steps of a hand-written training loop. :mod:`.accumulating_loop` lets such a loop
  exchange gradients only once per optimizer step. :mod:`.loop_habits` finds what keeps its batches whole, and
  :mod:`.counted_iterators` restores the further iterators that it reads.
* :mod:`.collectives` emulates the script's reduce and gather calls.
* :mod:`.histories` saves the in-memory logs that libraries keep on the main worker.
* :mod:`.logged_values` records the numbers that the script logs as metrics of the job.
* :mod:`.job_setup` gives all workers the same output folders, and the same runs in MLflow or W&B. :mod:`.world_size`
  shows the script the world size that it would have without orch.
* :mod:`.plain_copies` leaves orch's additions out when the script pickles or copies a framework's objects.
* :mod:`.main_worker` completes the saves and log calls of a main worker that has died.
* :mod:`.rank_state` saves a script's variables under `orch torchrun --autosave`, and :mod:`.shard_checksums` computes
  checksums of its tensors. :mod:`.start_values` identifies the values that a resume must not restore.
"""

from orch_adapters.accumulating_loop import AccumulatingLoop, Window
from orch_adapters.batch_order import Interleaved
from orch_adapters.batch_streams import as_data_loader
from orch_adapters.collectives.calls import call_at, current_collectives, doubt_broadcast, reduced
from orch_adapters.custom_loop import CustomLoop
from orch_adapters.job_setup import install_setup
from orch_adapters.job_setup.decisions import decide, is_from_earlier_release, name_here
from orch_adapters.job_setup.folders import avoid_own_checkpoint, claim_folder, settle, warn_of_other_path
from orch_adapters.job_setup.hooks import continues_experiment, once_in_setup, run_hook
from orch_adapters.job_setup.timestamps import share_time
from orch_adapters.logged_values import curve_name, record_evaluation, record_logged
from orch_adapters.loop_habits import iterators_read_in
from orch_adapters.main_calls import from_main, main_first, wait_for_main
from orch_adapters.main_worker.line_events import LineEvents
from orch_adapters.main_worker.statements import in_framework_save, is_behind_own_test, is_repeating, watch
from orch_adapters.notices import say
from orch_adapters.order_generators import agree_on_order, derived_generator, draws_order_seed, keeps_workers
from orch_adapters.plain_copies import MixedIn, Override, StandsIn
from orch_adapters.process_count import gpus_of_script
from orch_adapters.rank_state import RankObjects, RankState
from orch_adapters.shard_checksums import checksum_share
from orch_adapters.shared_evaluation import load, share
from orch_adapters.step_layout import MicroBatchLoader
from orch_adapters.training import READS_ITERATOR, Training, ranks_of, start
from orch_adapters.world_size import show_world_size, world_size_for
from orch_adapters.write_turns import WriteTurns
from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import count_as_script, is_output, is_own, is_own_module, parsed, script_frames
from orch_runtime.api.training import (
    Generators,
    adapter_session,
    calling_frames,
    readers,
    sample_checksum,
    shift_readers,
)
from orch_runtime.api.trials import Outcome, Piece, count_tokens
from orch_runtime.api.variables import (
    APPEND,
    EarlierState,
    EarlierVariables,
    Snapshot,
    count_of,
    fingerprints,
    idle_iterators,
    listed,
    scopes_of,
)

__all__ = [
    "APPEND",
    "READS_ITERATOR",
    "AccumulatingLoop",
    "CustomLoop",
    "EarlierState",
    "EarlierVariables",
    "Generators",
    "Interleaved",
    "LineEvents",
    "MicroBatchLoader",
    "MixedIn",
    "Outcome",
    "Override",
    "Patch",
    "Piece",
    "RankObjects",
    "RankState",
    "Snapshot",
    "StandsIn",
    "Training",
    "Window",
    "WriteTurns",
    "adapter_session",
    "agree_on_order",
    "as_data_loader",
    "avoid_own_checkpoint",
    "call_at",
    "calling_frames",
    "checksum_share",
    "claim_folder",
    "continues_experiment",
    "count_as_script",
    "count_of",
    "count_tokens",
    "current_collectives",
    "curve_name",
    "decide",
    "derived_generator",
    "doubt_broadcast",
    "draws_order_seed",
    "fingerprints",
    "from_main",
    "gpus_of_script",
    "idle_iterators",
    "in_framework_save",
    "install_setup",
    "is_behind_own_test",
    "is_from_earlier_release",
    "is_output",
    "is_own",
    "is_own_module",
    "is_repeating",
    "iterators_read_in",
    "keeps_workers",
    "listed",
    "load",
    "main_first",
    "name_here",
    "once_in_setup",
    "parsed",
    "ranks_of",
    "readers",
    "record_evaluation",
    "record_logged",
    "reduced",
    "run_hook",
    "sample_checksum",
    "say",
    "scopes_of",
    "script_frames",
    "settle",
    "share",
    "share_time",
    "shift_readers",
    "show_world_size",
    "start",
    "wait_for_main",
    "warn_of_other_path",
    "watch",
    "world_size_for",
]
