"""Job folders with curves, written without training."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobFile, JobSpec
from orch_runtime.curves import file_format
from orch_runtime.curves.compaction import STEPS_PER_FILE
from orch_runtime.curves.file_format import STEP, VERSION, Block
from orch_runtime.curves.open_files import OpenFiles
from orch_runtime.curves.shared_buffer import CurveBuffer, CurveWriter

STARTED_AT = 1_800_000_000.0
STEP_S = 0.25


@contextmanager
def recording(folder: Path, started_at: float = STARTED_AT) -> Iterator[CurveWriter]:
    """Yield a worker's writer, and afterwards store its rows in the job's `folder`, as an agent does."""
    with closing(CurveBuffer()) as buffer:
        yield CurveWriter(buffer.address)
        lines = b"".join(map(file_format.encode, file_format.merge(buffer.take())))
    OpenFiles(file_format.run_folder(folder, started_at)).append(lines)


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
