"""The types of a checkpoint's manifest, whose format docs/reference/checkpoint-format.md describes.

A manifest stays parsed JSON, so that a copy keeps the entries of other releases. A key is required only if every
release writes it into every manifest.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NotRequired, TypedDict

from orch_core.contracts.ids import Step

#: The header of some packed state, and the keys of its tensors.
PackedState = tuple[Any, Sequence[str]]


class RunMetadata(TypedDict):
    """The fields of a checkpoint's `manifest.json` that describe its run, such as the script and the seed."""

    job: str
    started_at: float  # in Unix seconds; it identifies the run
    seed: int
    script: str
    args: NotRequired[str]  # a digest of the script's arguments
    source: NotRequired[str | None]  # a digest of the script's source
    code: NotRequired[str]  # these three are the `digest`, `commit` and `since` of the job's `CodeVersion`
    commit: NotRequired[str]
    code_since: NotRequired[int]
    result_options: NotRequired[str]  # a digest of the options that affect the result
    place: NotRequired[str]  # a digest of the job's name and checkpoint location
    keep_best: NotRequired[str]  # these six are the fields of `JobSpec` with the same names
    per_worker_batches: NotRequired[int]
    guard: NotRequired[str]
    guard_options: NotRequired[Mapping[str, str]]
    skip_steps: NotRequired[str]
    threads: NotRequired[int]
    start_options: NotRequired[object]  # the JSON of the options that a resumed job inherits
    torch: NotRequired[str]  # PyTorch's version, which the worker adds
    script_seeds: NotRequired[dict[str, str]]  # by generator; missing if the training ignores the script's seeds


class LayoutRow(TypedDict):
    """The manifest fields that describe a table and its division into blocks of rows.

    `handle` is the name of the parameter that represents the table in the model.
    """

    names: Sequence[str]
    shape: Sequence[int]
    block_length: int
    handle: str
    arrangement: NotRequired[str]  # see `PartitionedState.arrangement`


class ScriptEntries(TypedDict, total=False):
    """The fields of a checkpoint manifest that describe the models and optimizers, known once training starts."""

    models: Sequence[Mapping[str, str]]  # per model: the stored name for each key of its `state_dict()`, or ""
    options: Mapping[str, Any]  # the hyperparameters with which the script began
    partitioned: Mapping[str, LayoutRow]  # by the name of the weights; only in a checkpoint with blocks
    compares_blocks: bool  # if the checkpoint is recorded as compared, that includes all blocks


class MetricEntries(TypedDict, total=False):
    """The fields of a checkpoint manifest that hold the metrics logged by the script, by name."""

    logged: Mapping[str, float]  # means over the recent steps
    measured: Mapping[str, float]  # measurements of exactly these weights
    lost: Mapping[str, int]  # the step since which a value has not been finite


class DecisionEntries(TypedDict, total=False):
    """The manifest fields that describe the script's set-up, such as the values on which all workers have agreed."""

    setup: dict[str, Any]  # see `Decisions`
    unused_initial_weights: str  # their checksum, if the script has not run its model before the training loop


class ExitEntries(TypedDict, total=False):
    """The additional manifest fields of a checkpoint that is written when the workers exit."""

    ended_by_script: bool  # the script has finished, and was not stopped
    trust: str  # a `Trust`; copies have it, too


class SaveMetadata(RunMetadata, ScriptEntries, MetricEntries, DecisionEntries, ExitEntries):
    """The fields of a checkpoint manifest that describe the job and its metrics, as opposed to the training state."""

    too_few_shards: NotRequired[int]  # see `News.too_few`


class StateDescription(TypedDict):
    """The manifest fields that are needed to rebuild the training state from a checkpoint's tensors."""

    header: Mapping[str, Any]  # everything but tensors; `Snapshot.pack` defines it, with a version of its own
    tensors: Sequence[str]  # the keys of the snapshot's tensors, in order


class DraftManifest(SaveMetadata, StateDescription):
    """The fields of a checkpoint manifest that are already known before the members write their files."""

    format: int
    step: Step  # `Snapshot.step`; see `manifests.global_step` for the step that users see
    owned: Sequence[str]  # the blocks, or the parameters whose optimizer state is divided among the members
    procs_per_worker: NotRequired[int]  # only a sharded checkpoint has these three
    shapes: NotRequired[Mapping[str, Sequence[int]]]  # the whole shape of each sharded tensor
    placements: NotRequired[Mapping[str, object]]  # PyTorch's description of the sharding, which orch does not read


class FileRow(TypedDict):
    """The store key, size and checksum of a file."""

    key: str
    bytes: int
    crc32: int


class ReferencesRow(FileRow):
    """The manifest entry for a file in which a worker lists the tensors that it shares with other checkpoints."""

    pooled_bytes: int  # of all tensors that the file refers to
    added_bytes: int  # of the tensors that this part has added to the pool


class TensorFileRow(FileRow, total=False):
    """The location and checksum of tensor data in a checkpoint: a whole file, or a byte range within a file."""

    start: int  # only of a section, which is never stored: its offset in the file
    crc32_before: int  # the file's checksum up to `start`
    #: Only of a block's base, and never stored: the sections with the indices and the values of the changed rows.
    changes: Sequence[TensorFileRow]
    # The remaining keys are for sharded checkpoints.
    offsets: Mapping[str, Sequence[int]]  # of each local shard in its whole tensor
    header_bytes: int  # of the safetensors header
    block_bytes: int
    running_crc32: Sequence[int]  # the file's checksum up to the end of each block


class PartRow(TensorFileRow, total=False):
    """The description of what one process has written for a checkpoint.

    The process stores it as a JSON file. It is later copied into the manifest's list `parts`.
    """

    shards: Sequence[PackedState]  # the sync strategy's state for each shard
    apart: Sequence[PackedState]  # the optimizer state that only this member has
    blocks: Sequence[tuple[str, int, Sequence[int]]]  # state, block, and the file's checksum after each of its tensors
    #: The blocks that are stored as changes to a base: state, block, the number of changed rows, and unless that is 0,
    #: the file's checksum after the rows' indices and after each of the block's tensors.
    increments: Sequence[tuple[str, int, int, Sequence[int]]]
    bases: ReferencesRow  # of the file that lists the bases of those blocks
    dense_bytes: int  # with `blocks`: the size and the checksum of the file up to the first block
    dense_crc32: int
    spoilt: str  # the name of a weight that is not finite, or ""
    state_digest: int  # of all of the writer's tensors, in a final checkpoint with several parts
    others_digest: int  # of the rest of the writer's state
    block_digests: Sequence[int]  # only in the JSON file, with `state_digest`: of all blocks that the writer holds
    alignment: int  # see `Snapshot.alignment`
    references: ReferencesRow
    spare: Sequence[str]  # only in the JSON file: further elements of `owned` that the writer could add
    described: StateDescription  # only in the JSON file: the entries that replace those of the draft


class Manifest(DraftManifest):
    """The contents of a complete checkpoint's `manifest.json`."""

    last: NotRequired[bool]  # the workers wrote the checkpoint as they exited; it must be the file's first entry
    written_at: float  # in Unix seconds
    parts: Sequence[PartRow]
    copy: NotRequired[bool]  # `orch checkpoint copy` has written the checkpoint
    resumed: NotRequired[Sequence[str]]  # what early releases wrote instead of the header's `origins`
