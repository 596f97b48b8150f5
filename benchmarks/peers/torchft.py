"""Benchmark of the cost of killing a worker under torchft, compared with orch in the same run.

    python benchmarks/peers/torchft.py [--best] [--kills 10] [--workers 3] [--patience 60] [--json]

Both train the model of `recovery.py` with the same data and batch. With torchft each worker is a replica under its own
torchrun, which restarts it. The others discard the current step and continue without that worker's part of each batch.

The default uses the timeouts of torchft's example and the lighthouse options of its README. `--best` makes failure
detection as fast as two cores allow without false positives:

    heartbeats every 10 ms, timeout 100 ms        5 s by default, during which training stalls after a death
    the lighthouse checks every 5 ms              100 ms by default
    collectives time out after 1 s                5 s in the example, during which a survivor can wait for another
    forked workers                                as in torchrun.py: a replacement takes less CPU from the others
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kills import START_S, WORKLOADS, Programs, Start, Training, arguments, compare, show

OWN = Path(__file__).parent / ".venv"
MISSING = 77  # the exit status by which `make bench` knows that something is not installed
INSTALL = (
    f"torchft is not installed: python3 -m venv {OWN} && {OWN}/bin/pip install torchft"
    " 'opentelemetry-exporter-otlp-proto-http<1.46'  (or name the Python of another environment with --python)"
)
AS_SHIPPED: tuple[Mapping[str, float], Mapping[str, int]] = (
    {"collective_s": 5, "timeout_s": 30, "heartbeat_s": 0.1},
    {"quorum_tick_ms": 100, "join_timeout_ms": 10_000},
)
BEST: tuple[Mapping[str, float], Mapping[str, int]] = (
    {"collective_s": 1, "timeout_s": 5, "heartbeat_s": 0.01},
    {"heartbeat_timeout_ms": 100, "quorum_tick_ms": 5, "join_timeout_ms": 1000},
)
IMPORTED = "import torchft, torch.distributed.run as run; run.main()"
FORKED = ("-c", IMPORTED, "--run-path", "--start-method", "fork", "--monitor-interval", "0.02")


def torchft(python: str, workers: int, *, best: bool) -> Start:
    replica, lighthouse = BEST if best else AS_SHIPPED
    script = str(WORKLOADS / "torchft_training.py")
    torchrun = (python, *(FORKED if best else ("-m", "torch.distributed.run")))

    @contextmanager
    def start(folder: Path, marks: Path) -> Iterator[Training]:
        with Programs(folder, {"TIMELINE": str(marks), "PYTHONPATH": str(WORKLOADS)}) as programs:
            port = folder / "port"
            programs.start(
                python, script, "lighthouse", json.dumps({"port_file": str(port), "min_replicas": 1, **lighthouse})
            )
            given = {**replica, "replicas": workers, "lighthouse": f"http://127.0.0.1:{written(port, programs)}"}
            for number in range(workers):
                programs.start(
                    *(*torchrun, "--standalone", "--local-addr", "127.0.0.1", "--max-restarts", "1000"),
                    *(script, "train", json.dumps({**given, "number": number})),
                )
            yield programs

    return start


def written(port: Path, programs: Programs) -> str:
    deadline = time.monotonic() + START_S
    while not port.exists():
        if programs.ended() or time.monotonic() > deadline:
            raise RuntimeError(f"torchft's lighthouse does not start:\n{programs.output()}")
        time.sleep(0.05)
    return port.read_text()


def versions(python: str) -> dict[str, Any] | None:
    """Return the torchft and torch versions of the interpreter `python`, or None if it cannot import torchft."""
    ask = "import json, torchft; from importlib.metadata import version; "
    ask += "print(json.dumps({name: version(name) for name in ('torchft', 'torch')}))"
    try:
        said = subprocess.run([python, "-P", "-c", ask], capture_output=True, text=True, timeout=START_S, check=False)
    except FileNotFoundError:
        return None
    return dict(json.loads(said.stdout)) if said.returncode == 0 else None


def main() -> int:
    parser = arguments(__doc__)
    parser.add_argument("--python", default=os.environ.get("TORCHFT_PYTHON", str(OWN / "bin" / "python")))
    options = parser.parse_args()
    if (installed := versions(options.python)) is None:
        print(INSTALL, file=sys.stderr)
        return MISSING
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is ended
    result = compare("torchft", torchft(options.python, options.workers, best=options.best), options)
    show({**result, "versions": installed}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
