"""Runner for `make bench`, which runs the benchmarks in sequence and records their results in RESULTS.json.

    python benchmarks [--short] [--only NAME ...] [--minutes 25] [--output FILE] [-- ARGUMENT ...]

The file is written after each benchmark, so an interrupted run keeps its results. A failed benchmark is recorded too,
and makes the exit status nonzero. No benchmark is started after `--minutes`. Earlier results of other benchmarks are
kept if they come from the same machine and versions. Arguments after `--` are passed to the chosen scripts.
"""

import argparse
import datetime
import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from orch_core.filesystem import write_atomically
from orch_testing.die_with_parent import end_with_parent

HERE = Path(__file__).parent
MINUTES = 25.0  # for all of them; an idle machine with two cores needs less
SHORT_MINUTES = 8.0
LIMIT_S = 600.0  # for one benchmark
GRACE_S = 30.0  # to end what it has started
SHOW_S = 0.5  # interval at which a benchmark's stderr is echoed
TOLD = 2000  # characters of stderr that are recorded for a failed benchmark
TOO_LATE = 124  # the exit status of timeout(1)
NOT_HERE = 77  # exit status for a missing dependency, as in automake's tests


@dataclass(frozen=True, slots=True)
class Benchmark:
    name: str
    script: str
    full: str  # arguments
    short: str | None  # None: the short form leaves it out, unless it is asked for by name

    def arguments(self, *, short: bool) -> str:
        return self.short if short and self.short is not None else self.full


REAL = "resnet18 llama-lora llama-bf16"
ACCELERATE = "--only accelerate-8 --mbit 1000 --pairs 8"
BENCHMARKS = (
    Benchmark("recovery", "recovery.py", "--kills 10", "--kills 3 --epochs 150"),
    Benchmark("failover", "failover.py", "--kills 5", "--kills 2 --epochs 100"),
    Benchmark("detection", "kill_detection.py", "--kills 10", "--kills 3"),
    Benchmark(
        "join",
        "join.py",
        "--workers 2 --rounds 2 --kills 3 --wide-joins 2",
        "--workers 2 --rounds 1 --kills 1 --starts warm --wide-joins 0 --sizes frozen",
    ),
    Benchmark("autosave", "autosave.py", "--pairs 2", None),
    Benchmark("torchrun", "peers/torchrun.py", "--kills 4 --kills-per-job 2 --patience 30", None),
    Benchmark("torchrun-best", "peers/torchrun.py", "--best --kills 6 --kills-per-job 3", "--best --kills 2"),
    Benchmark(
        "orch-torchrun",
        "torchrun_restarts.py",
        "--only orch tuned --kills 20 --kills-per-job 10 --pairs 0",
        "--only orch tuned --kills 2 --pairs 0",
    ),
    Benchmark(
        "orch-torchrun-shipped", "torchrun_restarts.py", "--only orch shipped --kills 2 --patience 15 --pairs 0", None
    ),
    Benchmark("orch-torchrun-speed", "torchrun_restarts.py", "--kills 0", None),
    Benchmark("orch-torchrun-hosts", "torchrun_host_loss.py", "", None),
    Benchmark("torchft-best", "peers/torchft.py", "--best --kills 6 --kills-per-job 3", "--best --kills 2"),
    Benchmark(
        "throughput",
        "throughput.py",
        "--batch 96 --only orch orch-loader mlp-4k mlp-1m mlp-25m --pairs 10",
        "--batch 96 --only orch mlp-1m --pairs 5",
    ),
    Benchmark(
        "threads", "throughput.py", "--threads 2 --batch 960 --only mlp-1m --pairs 24 --starts 3 --profile 10", None
    ),
    Benchmark("real-models", "throughput.py", f"--only {REAL} --pairs 16", None),
    Benchmark("real-data", "real_data.py", "", None),
    Benchmark("real-data-training", "throughput.py", "--only llama-datasets --pairs 16", None),
    Benchmark("checks", "throughput.py", "--batch 96 --only orch-loader mlp-1m llama-lora --pairs 2 --seconds 4", None),
    Benchmark("lora-profile", "throughput.py", "--only llama-lora --pairs 32 --profile 30", None),
    Benchmark("small-profiles", "throughput.py", "--only llama-bf16 batchnorm-53 --pairs 16 --profile 12", None),
    Benchmark("batchnorm", "throughput.py", "--only batchnorm-3 batchnorm-53 --pairs 30 --starts 2", None),
    Benchmark("real-models-1gbit", "throughput.py", f"--only {REAL} --mbit 1000 --pairs 8", None),
    Benchmark("bfloat16", "throughput.py", "--only llama-bf16-32 --pairs 10", None),
    Benchmark("bfloat16-1gbit", "throughput.py", "--only llama-bf16-32 --mbit 1000 --pairs 8", None),
    Benchmark("first-step", "first_step.py", "--pairs 5", None),
    Benchmark("memory-causes", "memory_causes.py", "--rounds 2", None),
    Benchmark("memory-cpu", "memory.py", "--only cpu", None),
    Benchmark("memory-device", "memory.py", "--only device", None),
    Benchmark("fine-tuning", "fine_tuning.py", "", None),
    Benchmark("tables", "tables.py", "", None),
    Benchmark("table-features", "table_features.py", "", None),
    Benchmark("loops", "loops.py", "", "--epochs 40 --widths 24"),
    Benchmark("sharded", "sharded.py", "", None),
    Benchmark("sharded-hosts", "sharded_hosts.py", "", None),
    Benchmark("streams", "streams.py", "", "--epochs 2 --widths 24 --samples 100000"),
    Benchmark("frameworks", "frameworks.py", "--pairs 1", None),
    Benchmark("accumulation", "throughput.py", f"{ACCELERATE} --starts 4", None),
    Benchmark("accumulation-cubic", "throughput.py", f"{ACCELERATE} --starts 2 --congestion cubic", None),
    Benchmark("accumulation-steps", "throughput.py", "--only own-8 --mbit 1000 --pairs 6 --starts 2", None),
    Benchmark("accumulation-trainers", "throughput.py", "--only trainer-8 lightning-8 --mbit 1000 --pairs 10", None),
    Benchmark("dataplane", "dataplane.py", "", "--members 2 --seconds 0.2"),
    Benchmark("hosts", "dataplane.py", "--hosts 2 --members 2 4 16 --sizes 1MiB 4MiB 25MiB", None),
    Benchmark("far-hosts", "far_hosts.py", "", "--pairs 1 --steps 30"),
    Benchmark("member_costs", "scale_member_costs.py", "", None),
    Benchmark("engines", "engines.py", "--only ssh slurm", None),
    Benchmark("soak", "soak.py", "--kills 100", None),
    Benchmark("fluid", "slow_worker_balancing.py", "--rounds 2", "--rounds 1"),
    Benchmark("missing-worker", "missing_worker.py", "", None),
    Benchmark("allocator", "allocator.py", "--rounds 1", "--rounds 1 --steps 10"),
    Benchmark("strategies", "strategies.py", "--only mlp-1m quantized powersgd topk", None),
    Benchmark(
        "paramserver",
        "paramserver.py",
        "--pairs 1 --seconds 1 --workloads mlp-1m mlp-25m --kills 4 --joins 1",
        "--pairs 1 --seconds 0.5 --workloads mlp-1m --kills 1 --joins 0 --traffic",
    ),
    Benchmark("sparse-gradients", "sparse_gradients.py", "--pairs 3 --steps 1000", None),
    Benchmark("checkpoint", "checkpoint.py", "--short --seconds 20", None),
    Benchmark("table-checkpoints", "table_checkpoints.py", "", None),
    Benchmark("checkpoint-frozen", "checkpoint_frozen.py", "--layers 48", None),
    Benchmark("scale-jobs", "scale.py", "--only jobs --workers 4 32", None),
    Benchmark("scale-64", "scale.py", "--only jobs --workers 64", None),
    Benchmark("scale-1024", "scale.py", "--only decide stand-ins displays", None),
    Benchmark("scale-calculated", "scale.py", "--only calculated", None),
    Benchmark("sharded_exports", "sharded_exports.py", "", None),
    Benchmark("raft_commit", "raft_commit.py", "--deaths 10", "--deaths 3"),
    Benchmark("telemetry", "telemetry.py", "--rounds 4", "--rounds 1 --seconds 5 --limit 5"),
    Benchmark("dashboard_overhead", "telemetry.py", "--dashboard --workers 2 --rounds 4", None),
    Benchmark("dashboard_ingest", "dashboard_ingest.py", "", "--seconds 1"),
    Benchmark("dashboard_page", "dashboard_page.py", "", "--visits 2 --watch 5"),
    Benchmark("insights", "insights.py", "", None),
    Benchmark("recording", "curve_recording_overhead.py", "", None),
    Benchmark("runs_page", "runs_page.py", "", None),
    Benchmark("dashboard_hour", "dashboard_hour.py", "--live 10", None),
    Benchmark("scale_displays", "scale_displays.py", "", None),
)


def main() -> int:
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the benchmark can end what it has started
    on = machine()
    commit = revision()
    until = time.monotonic() + 60 * options.minutes
    failed = []
    waiting = list(options.chosen)
    try:
        while waiting and (left_s := until - time.monotonic()) > 0:
            benchmark = waiting.pop(0)
            given = [*benchmark.arguments(short=options.short).split(), *options.arguments]
            print(f"== {benchmark.name}: {benchmark.script} {' '.join(given)}", file=sys.stderr, flush=True)
            entry = {"commit": commit, **measure(benchmark.script, given, min(left_s, LIMIT_S))}
            write(options.output, merged(read(options.output), on, benchmark.name, entry))
            if entry["exit_code"] not in (0, NOT_HERE):
                failed.append(benchmark.name)
            print(f"== {benchmark.name}: {verdict(entry)}, {entry['duration_s']:.0f} s", file=sys.stderr, flush=True)
    except KeyboardInterrupt:
        print(f"interrupted: {options.output} has what was found before", file=sys.stderr)
        return 130
    print(f"{options.output} has the results")
    if failed:
        print(f"failed: {', '.join(failed)}")
    if waiting:
        print(f'not started within {options.minutes:g} minutes: make bench ONLY="{names(waiting)}"')
    return 1 if failed or waiting else 0


def names(benchmarks: Iterable[Benchmark]) -> str:
    return " ".join(benchmark.name for benchmark in benchmarks)


def arguments() -> argparse.Namespace:
    """Parse the command line, and add `chosen`: the benchmarks to run, in order."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--short", action="store_true", help="fewer repetitions, and without the longest ones")
    parser.add_argument("--only", nargs="*", default=[], metavar="NAME", help=f"of {names(BENCHMARKS)}")
    parser.add_argument("--minutes", type=float, help=f"for all ({MINUTES:g}, in the short form {SHORT_MINUTES:g})")
    parser.add_argument("--output", type=Path, default=HERE / "RESULTS.json", metavar="FILE")
    parser.add_argument("arguments", nargs="*", metavar="ARGUMENT", help="after --: for the scripts")
    options = parser.parse_args()
    if unknown := set(options.only) - {benchmark.name for benchmark in BENCHMARKS}:
        parser.error(f"no benchmark is called {', '.join(sorted(unknown))}; there are {names(BENCHMARKS)}")
    if options.minutes is None:
        options.minutes = SHORT_MINUTES if options.short else MINUTES
    usual = [benchmark for benchmark in BENCHMARKS if not options.short or benchmark.short is not None]
    options.chosen = [benchmark for benchmark in BENCHMARKS if benchmark.name in options.only] or usual
    return options


# ---------------------------------------------------------------- one benchmark


def measure(script: str, given: Sequence[str], limit_s: float) -> dict[str, Any]:
    """Run one benchmark script and return its entry for the results file, even if the script fails."""
    entry: dict[str, Any] = {
        "script": script,
        "arguments": " ".join(given),
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "load_before": round(os.getloadavg()[0], 1),
    }
    began = time.monotonic()
    code, output, said = run([sys.executable, str(HERE / script), *given, "--json"], limit_s)
    entry["duration_s"] = round(time.monotonic() - began, 1)
    try:
        found = json.loads(output)
    except ValueError:
        found = None
        if code == 0:
            code = 1
            said = f"{said}\nIt printed no JSON."
    entry["exit_code"] = code
    if entry["exit_code"]:
        entry["error"] = said.strip()[-TOLD:]
    return entry | {"result": found}


def run(command: Sequence[str], limit_s: float) -> tuple[int, str, str]:
    """Run a command with a time limit, echoing its stderr, and return its exit status, stdout and stderr."""
    with tempfile.TemporaryDirectory() as name:
        output = Path(name) / "output"
        said = Path(name) / "said"
        with output.open("wb") as out, said.open("wb") as err, said.open(errors="replace") as shown:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, preexec_fn=_can_be_interrupted
            )
            try:
                deadline = time.monotonic() + limit_s
                while process.poll() is None and time.monotonic() < deadline:
                    try:
                        process.wait(SHOW_S)
                    except subprocess.TimeoutExpired:
                        pass
                    print(shown.read(), end="", file=sys.stderr, flush=True)
                is_late = process.poll() is None
            finally:
                end(process)
        result = output.read_text(errors="replace"), said.read_text(errors="replace")
    if is_late:
        return TOO_LATE, result[0], f"{result[1]}\nIt did not end within {limit_s:.0f} s."
    return process.returncode, *result


def _can_be_interrupted() -> None:
    """Make a child end with its parent and react to SIGINT, which shells ignore for background jobs."""
    end_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a running benchmark so that it ends its jobs, and kill it after a grace period."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
    try:
        process.wait(GRACE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def verdict(entry: Mapping[str, Any]) -> str:
    match entry["exit_code"]:
        case 0:
            return "done"
        case code if code == NOT_HERE:
            return "left out, as something is not installed"
        case code if code == TOO_LATE:
            return "not done in time"
        case code:
            return f"failed with {code}"


# ---------------------------------------------------------------- the record


def read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text()))
    except FileNotFoundError:
        return {}


def merged(earlier: Mapping[str, Any], on: Mapping[str, Any], name: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the results with `entry` added. Earlier results from another machine or other versions are dropped."""
    others = earlier["benchmarks"] if earlier.get("machine") == on else {}
    known = others | {name: entry}
    in_order = [benchmark.name for benchmark in BENCHMARKS if benchmark.name in known]
    return {"version": 1, "machine": on, "benchmarks": {one: known[one] for one in in_order}}


def write(path: Path, record: Mapping[str, Any]) -> None:
    write_atomically(path, f"{json.dumps(record, indent=2)}\n".encode())


def machine() -> dict[str, Any]:
    """Return the hardware and software versions that results depend on."""
    models = [line.partition(":")[2].strip() for line in _lines("/proc/cpuinfo") if line.startswith("model name")]
    [memory] = [line for line in _lines("/proc/meminfo") if line.startswith("MemTotal")]
    return {
        "cores": os.cpu_count(),
        "cpu": models[0] if models else platform.machine(),
        "memory_gib": round(int(memory.split()[1]) / 2**20),
        "python": platform.python_version(),
        "torch": version("torch"),
    }


def _lines(path: str) -> list[str]:
    return Path(path).read_text().splitlines()


def revision() -> str | None:
    """Return the current commit, with a `+` if files are modified, or None outside a git checkout."""
    git = ["git", "-C", str(HERE.parent)]
    try:
        head = subprocess.run([*git, "rev-parse", "HEAD"], capture_output=True, text=True, check=True).stdout.strip()
        record = f":!{(HERE / 'RESULTS.json').relative_to(HERE.parent)}"
        changed = subprocess.run([*git, "diff", "--quiet", "HEAD", "--", ".", record], check=False).returncode
    except OSError, subprocess.CalledProcessError:
        return None
    return f"{head}+" if changed else head


if __name__ == "__main__":
    sys.exit(main())
