"""The classes and functions with which plugins access a worker's training loops, data loaders and state.

They are for plugins that adapt a framework such as Lightning to orch, or that add a new kind of data loader.
"""

from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.local.kept_files import outputs_folder
from orch_runtime.local.local_ranks import current as current_local_ranks
from orch_runtime.local.own_code import is_installed_file, is_orch_module
from orch_runtime.protocol.sharding.sample_order import batches_in, check_batch, cut
from orch_runtime.worker.data.checksums import sample_checksum
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.loader import Loader, data_checksum, moved
from orch_runtime.worker.data.loader_process import Failed as LoaderFailure
from orch_runtime.worker.data.loader_process import reply as reply_to_parent
from orch_runtime.worker.data.loader_process import requests as parent_requests
from orch_runtime.worker.data.loader_process import start as start_loader_process
from orch_runtime.worker.data.loader_process import stop as stop_loader_processes
from orch_runtime.worker.data.sample_probes import PROBED_SAMPLES, Probe
from orch_runtime.worker.data.sample_probes import summarize as summarize_samples
from orch_runtime.worker.data.samples import FEW, NO_SHARD, ShardSamples
from orch_runtime.worker.data.sampling import ReadingOrder, checksum
from orch_runtime.worker.data.seeds import Generators, seed_of, seed_sample
from orch_runtime.worker.devices.accelerator import generator_state as device_generator_state
from orch_runtime.worker.devices.accelerator import set_generator_state as set_device_generator_state
from orch_runtime.worker.failures.refusals import declare_processes
from orch_runtime.worker.internals.frame_variables import callers as calling_frames
from orch_runtime.worker.internals.frame_variables import readers, shift_readers
from orch_runtime.worker.internals.frame_variables import seen as named_variables
from orch_runtime.worker.internals.frame_variables import variables as local_variables
from orch_runtime.worker.internals.loop_body import Body, Done, frames_to_loop
from orch_runtime.worker.internals.split_by_rank import as_zero as as_rank_zero
from orch_runtime.worker.internals.split_by_rank import splits_made
from orch_runtime.worker.internals.torch_private import is_in_compiler
from orch_runtime.worker.internals.worker_info import WorkerInfo, swap_worker_info
from orch_runtime.worker.loops.accumulation import StepInputs
from orch_runtime.worker.loops.batch_loop import Batch
from orch_runtime.worker.loops.loader_loop import Iteration, IterationStage
from orch_runtime.worker.loops.loop_guard import ScriptStopped
from orch_runtime.worker.loops.passes import Passes
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, listening, unobserved
from orch_runtime.worker.outputs.open_writers import open_for_writing
from orch_runtime.worker.process.result_warnings import warn as warn_about_result
from orch_runtime.worker.script_api.adapter_session import AdapterLoop, AdapterSession
from orch_runtime.worker.script_api.run import Run, adapter_session, current
from orch_runtime.worker.sharded.local_shards import is_sharded, local, region
from orch_runtime.worker.state.carried_values import Carried, decode, encode
from orch_runtime.worker.state.history import PLENTY, Lane, Mark, Progress, Spread
from orch_runtime.worker.state.packing import Packer, unpack
from orch_runtime.worker.state.prepared import NamedBuffer, Prepared
from orch_runtime.worker.state.stored_secrets import concealing, in_packed, revealing
from orch_runtime.worker.state.stored_secrets import for_file as without_secrets
from orch_runtime.worker.state.stored_secrets import from_file as with_secrets
from orch_runtime.worker.step.step_driver import StepDriver
