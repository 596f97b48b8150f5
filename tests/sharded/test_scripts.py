"""What a script sees in a worker with several processes: the whole model's results, or a refusal."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from orch_runtime.worker.sharded.slicing import Slice
from orch_testing.live import HANG_S, run_job, run_plain

CASES = Path(__file__).parents[1] / "scripts" / "sharded_cases.py"
SCRIPT = CASES.with_name("sharded_language_model.py")


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


def outcomes(case, processes):
    """Run a case, and return the outcome of each local rank, and the tracebacks and warnings."""
    command = [sys.executable, str(CASES), case, str(processes)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True)
    return [outcome for _, outcome in sorted(re.findall(r"^rank (\d): (.*)", ended.stdout, re.M))], ended.stderr


@pytest.mark.parametrize("slices", [1, 2, 3, 8])
@pytest.mark.parametrize("samples", [1, 2, 7, 24])
def test_a_workers_processes_split_a_shard_without_overlap_and_each_loads_at_least_one_sample(samples, slices):
    parts = [Slice(number, slices) for number in range(slices)]
    assert [at for part in parts for at in part.positions(samples)] == [*range(samples)]
    assert parts[0].positions(samples)
    assert all(part.read(range(samples)) == (part.positions(samples) or range(1)) for part in parts)


@pytest.mark.live
@pytest.mark.parametrize(
    ("case", "processes"),
    [
        ("ordinary_loop", 3),
        thorough("ordinary_loop", 1),
        thorough("tensor_parallelism", 2),
        ("tensor_parallelism", 4),
        ("weighed", 3),
        ("totals_without_placeholders", 3),
        ("several_backward_calls", 2),
        ("two_stages", 2),
        thorough("prefetched", 2),
        ("harmless_writes", 2),
        thorough("indexed_write_in_one_process", 1),
        ("stream", 2),
        ("clipping_and_loss_scaling", 2),
        ("meta_device", 4),
        ("evaluation_and_exchanges", 3),
        ("buffers_and_dropout", 2),
        ("restored_state", 2),
        ("generation", 2),
    ],
)
@pytest.mark.always
def test_a_sharded_model_gives_the_same_results_as_the_unsharded_model(case, processes):
    found, errors = outcomes(case, processes)
    assert found == ["ok"] * processes, errors
    assert "left behind" not in errors
    assert "not-followed" not in errors


@pytest.mark.live
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("not_sharded", "ConfigurationError: .* shards no prepared model"),
        ("outside_of_fsdp", "ConfigurationError: 2.weight is outside of FSDP"),
        thorough("tensor_parallelism_over_slices", "ConfigurationError: 0.weight is sharded, but not by FSDP"),
        ("equal_local_shards", "ConfigurationError: the local shards of 0.weight hold the same numbers"),
        thorough("not_initialized", "ConfigurationError: 2.weight has not been initialized"),
        thorough("integers_not_initialized", "ConfigurationError: positions has not been initialized"),
        ("indexed_initialization", r"LoopError: .* written to a part of a sharded tensor of shape \(10, 6\)"),
        thorough("outdated_part", "LoopError: .* written to a part of a sharded tensor"),
        thorough("indexed_gradient", "LoopError: .* written to a part of a sharded tensor"),
        thorough("assigned_data", "LoopError: an assignment to .data has no effect"),
        ("divided_by_own_count", "LoopError: .* by different numbers, 5.0 and 6.0"),
        thorough("divided_on_one_rank", "LoopError: .* by different numbers, 1.0 and 2.0"),
        thorough("weighed_by_some", r"LoopError: only some .* have called run.weigh\(\)"),
        thorough("broadcast_to_the_world", "LoopError: .*broadcast.* only the processes of this worker"),
        thorough("step_on_one_rank", r"LoopError: .* different paths: .* step\(\) of optimizer 0"),
        thorough("pickled", "LoopError: .* only this process's local shard"),
        ("withheld_gradients", "LoopError: .* gradients that FSDP has not reduced"),
        ("weighed_late", r"LoopError: run.weigh\(\) has changed the weight"),
        thorough("unseen_backward", "LoopError: .* a backward pass that orch has not seen"),
        ("other_parameters", "LoopError: 1.0.weight got a gradient on some"),
        ("other_modules", "LoopError: .* different paths: .* the forward pass of 1.0 .* the forward pass of 1.1"),
        thorough("whole_tensor_on_one_rank", r"LoopError: .* different paths: local rank 0 is at full_tensor\(\)"),
        thorough("metric_of_a_library", "LoopError: a library has called"),
        ("own_all_reduce", "LoopError: .*all_reduce.* only the processes of this worker"),
        thorough("own_process_group", "ConfigurationError: .* leave out init_process_group"),
        thorough("learning_rate_by_rank", "LoopError: .* different paths: .* learning rates .0.1.,"),
        ("stream_split_by_rank", "ConfigurationError: .* read different samples from"),
        thorough("data_split_by_rank", "LoopError: .* different data sets"),
        thorough("carried", r"NeedsTorchrun: run.carry\(hidden\)"),
        thorough("other_strategy", "NeedsTorchrun: --sync paramserver"),
        ("framework", "NeedsTorchrun: --procs-per-worker does not work with the Trainer"),
    ],
)
@pytest.mark.always
def test_a_script_that_would_get_a_wrong_result_or_hang_is_refused(case, message):
    found, errors = outcomes(case, 2)
    assert re.match(message, found[0]), errors
    assert "ok" not in found


@pytest.mark.live
@pytest.mark.thorough
def test_orch_warns_once_if_processes_with_unequal_sample_counts_get_the_same_loss_weight():
    found, errors = outcomes("weighed_equally", 2)
    assert (found, errors.count("run.weigh(1) gives the same weight")) == (["ok", "ok"], 1), errors


def sharded_job(folder, processes, *arguments):
    options = ("--coordinators", "1", "--procs-per-worker", str(processes))
    ended = run_job(folder, SCRIPT, *arguments, workers=2, shards=2, options=options)
    assert ended.code == 0, ended.output[-3000:]
    return ended


@pytest.mark.live
@pytest.mark.parametrize(
    ("processes", "options"),
    [
        thorough(2, "--meta --weigh --recompute"),
        thorough(3, "--stream --explicit --average"),
        thorough(4, "--tp 2 --no-clipping --meta"),
    ],
)
def test_a_sharded_job_has_the_same_loss_as_the_unsharded_model_under_plain_python(tmp_path, processes, options):
    arguments = ("--steps", "11", "--dropout", "0", *options.split())
    whole = run_plain(tmp_path, SCRIPT, "--whole", *arguments, shards=2).summary
    found = sharded_job(tmp_path, processes, *arguments).summary
    assert found["final"] == pytest.approx(whole["final"], abs=1e-5)
    assert found["bit_exact"]


@pytest.mark.thorough
@pytest.mark.live
def test_peak_memory_per_process_falls_as_a_model_is_sharded_over_more_processes(tmp_path):
    def peak(processes):
        sharded_job(tmp_path / str(processes), processes, "--meta", "--width", "1024", "--layers", "6", "--steps", "3")
        logs = "".join(path.read_text() for path in (tmp_path / str(processes)).glob("home/*/logs/w*.out"))
        found = re.findall(r"before_mb=(\d+) peak_mb=(\d+)", logs)
        assert len(found) == 2 * processes
        return max(int(after) - int(before) for before, after in found)

    one, two, four = map(peak, (1, 2, 4))
    assert two <= 0.65 * one
    assert four <= 0.42 * one
