"""The guide's strategies for the whole gradient compute what their papers define."""

import runpy
from pathlib import Path

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import orch_jobs
from orch_core.contracts.job import DEFAULT_BUCKET_BYTES
from orch_testing import sync_runner
from orch_testing.live import run_job
from orch_testing.sync import Cluster, even, random_gradients
from tests.support.manual import TREE, example

PAGE = "guide/writing-a-sync-plugin.md"
SCRIPT = TREE / "tests/scripts/several_buckets.py"
LIMIT = 0.9925  # some of the script's shards have larger norms and some smaller, but none is near it
IMPORTS = "import torch\nfrom orch_core.dataplane import Bucket, Comm, GradientSync, Tensor\n"
MADE = {"Krum": "Krum(faulty=1)", "ClipByNorm": f"ClipByNorm({LIMIT})", "ClipByWeights": "ClipByWeights()"}


def source(name: str) -> str:
    return f"{IMPORTS}{example(PAGE, f'class {name}(')}\ndef make():\n    return {MADE[name]}\n"


def maker(name: str):
    names = {"__name__": "from_the_guide"}
    exec(source(name), names)
    return names["make"]


def krum(grads):
    """Return the gradient whose n - f - 2 nearest others are closest, for f = 1, and the values to log."""

    def score(one):
        distances = sorted(float((one - other).square().sum()) for other in grads if other is not one)
        return sum(distances[: len(grads) - 3])

    chosen = min(range(len(grads)), key=lambda shard: score(grads[shard]))
    return grads[chosen], {"sync/chosen": chosen}


def clipped(grads):
    norms = [float(one.square().sum().sqrt()) for one in grads]
    mean = sum(one * min(1.0, LIMIT / norm) for one, norm in zip(grads, norms, strict=True)) / len(grads)
    share = sum(norm > LIMIT for norm in norms) / len(norms)
    return mean, {"sync/norm": sum(norms) / len(norms), "sync/clipped": share}


DIRECT = {"Krum": krum, "ClipByNorm": clipped}


@pytest.mark.parametrize("name", MADE)
def test_the_strategy_passes_all_checks_without_a_note(name: str) -> None:
    said = list(sync_runner.check(maker(name)))
    assert [one for one in said if one.get("broken") or "note" in one] == []
    assert "sent" in said[-1]


@pytest.mark.parametrize("name", DIRECT)
@pytest.mark.parametrize("is_whole", [True, False])
def test_the_strategy_is_the_direct_computation_only_with_the_whole_gradient(name: str, is_whole: bool) -> None:
    make, shapes = maker(name), {"a": (30, 4), "b": (50,), "c": (9, 9)}
    type(make()).whole_gradient = is_whole
    draw, parameters = random_gradients(shapes), [(key, torch.ones(shape)) for key, shape in shapes.items()]
    cluster = Cluster(make, 2, shards=6, parameters=parameters, gradients=draw, bucket_bytes=64)
    got = [torch.cat(cluster.train(even(2, 6))) for _ in range(4)]
    grads = [[parameters_to_vector(reversed(draw(step, shard))) for shard in range(6)] for step in range(4)]
    expected = [DIRECT[name](of_step)[0] for of_step in grads]
    assert torch.allclose(torch.stack(got), torch.stack(expected), atol=1e-7) is is_whole
    assert sync_runner.Suite(make).depends_on_buckets() is not is_whole


def train_directly(combine):
    """Train the script's model without orch. Return the first and the last weights, and each step's values."""
    script = runpy.run_path(str(SCRIPT))
    model, inputs, targets = script["model_and_data"]()
    first, logged = parameters_to_vector(model.parameters()).detach(), []
    weights, shape = first, (script["STEPS"], script["SHARDS"], script["SAMPLES"], -1)
    for xs, ys in zip(inputs.view(shape), targets.view(shape), strict=True):
        losses = (torch.nn.functional.mse_loss(model(x), y) for x, y in zip(xs, ys, strict=True))
        grads = [parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()])) for loss in losses]
        gradient, values = combine(grads)
        weights = weights.add(gradient, alpha=-script["LEARNING_RATE"])
        vector_to_parameters(weights, model.parameters())
        logged.append(values)
    return first, weights, logged


def install(folder: Path, name: str) -> None:
    """Put the strategy into `folder` as the sync plugin `guide`."""
    (folder / "guide_strategy.py").write_text(source(name))
    (folder / "guide_plugin.py").write_text(
        "from orch_core.hookspecs import hookimpl\n"
        "@hookimpl\ndef orch_make_sync():\n    from guide_strategy import make\n    return make()\n"
    )
    (info := folder / "guide-0.1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: guide\nVersion: 0.1.0\n")
    (info / "entry_points.txt").write_text("[orch.sync]\nguide = guide_plugin\n")


@pytest.mark.live
@pytest.mark.proves("a custom sync strategy")
@pytest.mark.parametrize(("name", "point"), [("Krum", "contributed"), ("ClipByNorm", "barrier-sent")])
def test_a_job_of_several_buckets_equals_the_direct_computation_through_a_kill(name, point, tmp_path: Path) -> None:
    (site := tmp_path / "site").mkdir()
    install(site, name)
    env = {"PYTHONPATH": str(site), "ORCH_FAILPOINTS": f"{point}:1:kill@w1.1"}
    options = ["--sync=guide", "--coordinators=1", "--checkpoint=off"]
    ended = run_job(tmp_path, SCRIPT, workers=2, shards=5, options=options, env=env)
    assert ended.code == 0, ended.output[-3000:]
    assert (ended.summary["lost_steps"], len(ended.summary["recoveries"]), ended.summary["bit_exact"]) == (0, 1, True)

    first, expected, logged = train_directly(DIRECT[name])
    assert first.nbytes > DEFAULT_BUCKET_BYTES
    trained = parameters_to_vector(torch.load(tmp_path / "model.pt").values())
    rounding = 0.0 if name == "Krum" else 1e-4  # Krum only selects; a norm's last bits depend on the order of its sum
    assert (trained - expected).norm() <= rounding * (expected - first).norm()
    curves = orch_jobs.load("live", tmp_path / "home").arrays()
    for key in logged[0]:
        assert curves[key].value.tolist() == pytest.approx([values[key] for values in logged], rel=rounding)
        assert ended.summary["final"][key] == curves[key].value[-1]


@pytest.mark.live
@pytest.mark.always
def test_with_per_worker_batches_a_strategy_sees_the_gradient_of_each_rank_unscaled(tmp_path: Path) -> None:
    (site := tmp_path / "site").mkdir()
    install(site, "ClipByNorm")
    script, options = SCRIPT.with_name("one_accelerate_step.py"), ["--sync", "guide", "--per-worker-batches"]
    ended = run_job(tmp_path, script, workers=2, shards=2, options=options, env={"PYTHONPATH": str(site)})
    assert f"weight {-(0.5 + LIMIT) / 2:.3f}" in ended.output
