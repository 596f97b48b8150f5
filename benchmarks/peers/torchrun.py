"""Benchmark of the cost of killing a worker under torchrun, compared with orch in the same run.

    python benchmarks/peers/torchrun.py [--best] [--kills 10] [--workers 3] [--patience 60] [--json]

Both train the model of `recovery.py` with the same data and batch. When a worker dies, torchrun restarts all workers,
which resume from a snapshot written every ten steps.

The default is `torchrun --standalone --max-restarts 1000` with snapshots on disk. `--best` adds:

    --run-path --start-method fork            workers are forked after importing torch and DDP's compiler, which
                                              take most of a cold start
    --monitor-interval 0.02                   a death is detected five times sooner
    TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1      new workers never see the stale addresses of dead ones
    snapshots in /dev/shm                     no disk reads or writes
"""

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from kills import (
    TORCHRUN,
    TUNED_TORCHRUN,
    TUNED_VARIABLES,
    WORKLOADS,
    Programs,
    Start,
    Training,
    arguments,
    compare,
    show,
)

EVERY = "10"  # steps


def torchrun(workers: int, *, best: bool) -> Start:
    @contextmanager
    def start(folder: Path, marks: Path) -> Iterator[Training]:
        env = {
            "TIMELINE": str(marks),
            "PYTHONPATH": str(WORKLOADS),
        }  # with --run-path a script's folder is not searched
        if best:
            env |= TUNED_VARIABLES
        with TemporaryDirectory(dir="/dev/shm" if best else folder) as fast, Programs(folder, env) as programs:
            programs.start(
                *(TUNED_TORCHRUN if best else TORCHRUN),
                *("--standalone", "--local-addr", "127.0.0.1", "--max-restarts", "1000"),
                *(
                    "--nproc-per-node",
                    str(workers),
                    str(WORKLOADS / "torchrun_training.py"),
                    f"{fast}/snapshot.pt",
                    EVERY,
                ),
            )
            yield programs

    return start


def main() -> int:
    options = arguments(__doc__).parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is ended
    show(compare("torchrun", torchrun(options.workers, best=options.best), options), as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
