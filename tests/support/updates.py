"""The script and the reference weights for tests of `orch update`."""

from pathlib import Path

from orch_testing.live import run_plain

SCRIPT = (Path(__file__).parents[1] / "scripts" / "updated.py").read_text()
OLD_RATE, NEW_RATE = "0.01", "0.003"


def weights_after_resuming(folder: Path, step: int, last: int, *, shards: int, new_script: str = SCRIPT) -> str:
    """Return the weights of a job that stops after `step` steps, and is resumed with NEW_RATE up to `last` steps."""
    folder.mkdir()
    script, env = folder / "train.py", {"ORCH_CHECKPOINT": str(folder / "checkpoints")}
    script.write_text(SCRIPT)
    stopped = run_plain(folder, script, OLD_RATE, str(step), shards=shards, env=env)
    assert stopped.summary is not None, stopped.output
    assert stopped.summary["steps"] == step
    script.write_text(new_script)
    resumed = run_plain(folder, script, NEW_RATE, str(last), shards=shards, env={**env, "ORCH_RESUME": "1"})
    assert resumed.summary is not None, resumed.output
    assert resumed.summary["resumed_at"] == step
    return str(resumed.summary["weights_sha256"])
