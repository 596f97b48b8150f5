"""Job folders with curves, written without training."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobFile, JobSpec
from orch_core.curves import file_format
from orch_core.curves.compaction import STEPS_PER_FILE
from orch_core.curves.file_format import STEP, VERSION, Block

STARTED_AT = 1_800_000_000.0
STEP_S = 0.25


def finished_job(
    home: Path, name: str, values: Mapping[str, Sequence[float]], *args: str, started_at: float = STARTED_AT
) -> Path:
    """Write the folder of a job that has logged `values` and has finished, and return it. Its token is its name."""
    folder, count = home / name, max(map(len, values.values()), default=0)
    (run := file_format.run_folder(folder, started_at)).mkdir(parents=True)
    spec = JobSpec(JobName(name), script="train.py", args=args)
    (folder / "job.json").write_bytes(codec.encode(JobFile(spec.name, 1, (), name, spec, started_at)))
    (folder / "summary.json").write_text(json.dumps({"status": "finished", "steps": count, "wall_s": count * STEP_S}))
    times = [started_at + step * STEP_S for step in range(count)]
    block = Block(VERSION, STEP, 1, [*range(count)], times, {name: [*column] for name, column in values.items()})
    for first in range(0, count, STEPS_PER_FILE):
        part = file_format.sliced(block, slice(first, first + STEPS_PER_FILE))
        (run / f"steps-{first:012d}.jsonl").write_bytes(file_format.encode(part))
    return folder
