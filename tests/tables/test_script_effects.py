"""What a script does to a server-held table takes effect, or is refused.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_

import orch_sync_paramserver as servers
from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.checkpoint import torch_exports
from orch_testing.live import run_job
from tests.worker.conftest import alone

__all__ = ["alone"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Sparse invariant checks")]

WEIGHT = torch.arange(30.0).view(10, 3).sin()
IDS = torch.tensor([0, 1, 1, 5, 9, 1, 5, 2, 7, 7, 3, 0])
ALL = torch.arange(10)
WRITTEN = "has written to the parameter `handle`"
STATE_MISSED = "does not reach the optimizer state of a table"


def table(optimizer="sgd", **options):
    return servers.Embedding(10, 3, optimizer=optimizer, **{"init": WEIGHT.__getitem__} | options)


def plain():
    return nn.Embedding.from_pretrained(WEIGHT.clone(), freeze=False, sparse=True)


def loss_of(layers, ids):
    return sum((layer(ids) - 1).square().mean() for layer in layers)


def train(run, layers, optimizer=None, *others, before=lambda: None, after=lambda: None, steps=3):
    model = nn.ModuleList(layers)
    optimizer = optimizer or optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer, *others)
    for _ in run.epochs(steps):
        for ids in run.loader(IDS, len(IDS)):
            optimizer.zero_grad()
            loss_of(layers, ids).backward()
            before()
            optimizer.step()
            after()


def train_plainly(layer, optimizer, steps=3):
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of([layer], IDS).backward()
        optimizer.step()
    return layer.weight.detach()


def refused(text):
    return pytest.raises((ConfigurationError, LoopError), match=text)


@pytest.fixture(autouse=True)
def no_notice(capfd):
    """Check that a test's script gets no notice, because a table has nothing between a right result and an error."""
    yield
    assert [line for line in capfd.readouterr().err.splitlines() if line.startswith("orch: ")] == []


# ---------------------------------------------------------------- initial rows


def test_tables_without_init_have_the_rows_of_a_deviation_of_one(alone):
    rows = []
    for init in (None, 1.0):
        run = alone()
        layers = [table(init=init), table(init=init)]
        train(run, layers)
        rows.append(layers[1](ALL))
    assert torch.equal(*rows)


def with_padding_row(weight):
    weight.data.copy_(WEIGHT * 2)
    weight.data[1].zero_()


INITIALIZERS = {
    "constant": lambda weight: nn.init.constant_(weight, 0.25),
    "zeros": nn.init.zeros_,
    "scaled": lambda weight: weight.data.mul_(0.5).add_(1),
    "assigned data": lambda weight: setattr(weight, "data", -WEIGHT),
    "one row": with_padding_row,
}


@pytest.mark.parametrize("initializer", INITIALIZERS)
def test_a_table_that_model_apply_initializes_trains_like_a_plain_layer(alone, initializer):
    def initialize(module):
        if isinstance(module, nn.Embedding):
            INITIALIZERS[initializer](module.weight)

    run = alone()
    layer = table().apply(initialize)
    train(run, [layer])
    expected = plain().apply(initialize)
    torch.testing.assert_close(layer(ALL), train_plainly(expected, optim.SGD(expected.parameters(), lr=0.1)))


@pytest.mark.parametrize(
    "draw",
    [
        lambda weight: nn.init.normal_(weight, mean=1.0, std=0.02),
        lambda weight: weight.data.uniform_(-0.1, 0.3),
        nn.init.xavier_uniform_,
        nn.init.kaiming_normal_,
    ],
)
def test_random_initial_rows_have_the_distribution_of_a_plain_layer(draw):
    layer = servers.Embedding(4000, 16, optimizer="sgd")
    expected = nn.Embedding(4000, 16)
    draw(layer.weight)
    draw(expected.weight)
    quantiles = torch.tensor([0.02, 0.2, 0.5, 0.8, 0.98])
    with torch.no_grad():
        found = layer(torch.arange(4000)).quantile(quantiles)
        torch.testing.assert_close(found, expected.weight.quantile(quantiles), rtol=0, atol=0.1 * expected.weight.std())


@pytest.mark.parametrize("use", [torch.sum, nn.init.orthogonal_, lambda weight: torch.ones(2, 3) @ weight.T])
def test_a_use_of_the_weight_that_needs_all_rows_is_refused(use):
    with refused("no process has all of its rows"):
        use(table().weight)


def test_freezing_the_weight_freezes_the_rows(alone):
    run = alone()
    layer = table()
    layer.weight.requires_grad = False
    train(run, [plain(), layer])
    assert torch.equal(layer(ALL), WEIGHT)


def test_init_functions_that_share_a_loop_variable_are_refused(alone):
    run = alone()
    with refused("returns other rows than when the layer was created"):
        train(run, [table(init=lambda ids: weight[ids]) for weight in (WEIGHT, -WEIGHT)])  # noqa: B023


def test_a_frozen_table_whose_init_function_follows_trained_weights_is_refused(alone):
    run = alone()
    trained = plain()
    with refused("returns other rows than when the layer was created"):
        train(run, [trained, table(init=trained.weight.detach().__getitem__).requires_grad_(False)])


@pytest.mark.parametrize(
    "assign",
    [
        lambda layer: setattr(layer, "weight", nn.Parameter(WEIGHT)),
        lambda layer: setattr(layer, "weight", WEIGHT),
        lambda layer: layer.register_parameter("weight", nn.Parameter(WEIGHT)),
        lambda layer: layer.register_buffer("weight", WEIGHT),
        lambda layer: setattr(layer, "max_norm", 1.0),
    ],
)
def test_an_assignment_that_would_not_reach_the_rows_is_refused(assign):
    with pytest.raises(ConfigurationError, match="would not set its rows|does not support max_norm"):
        assign(table())


@pytest.mark.parametrize("reset", [lambda layer: layer.reset_parameters(), lambda layer: nn.init.ones_(layer.weight)])
def test_a_reset_is_refused_only_once_training_has_begun(alone, reset):
    run = alone()
    layer = table()
    reset(layer)
    train(run, [layer])
    with refused("after training has begun"):
        reset(layer)


def test_restoring_only_the_dense_weights_is_refused_once_training_has_begun(alone):
    run = alone()
    model = nn.Sequential(table(), nn.Linear(3, 3))
    saved = servers.dense_state_dict(model)
    model.load_state_dict(saved, strict=False)
    train(run, [model])
    with refused("so the model would mix two states"):
        model.load_state_dict(saved, strict=False)


# ---------------------------------------------------------------- writes through parameters()

WRITES = {  # none of them changes the handle's values
    "in place": lambda parameter: parameter.detach().clamp_(-5, 5),
    "through data": lambda parameter: parameter.data.clamp_(-5, 5),
    "assigned data": lambda parameter: setattr(parameter, "data", parameter.data.clone()),
    "foreach": lambda parameter: torch._foreach_mul_([parameter.data], 1.0),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_through_parameters_is_refused(alone, write):
    run = alone()
    layers = [table(), table()]
    with refused(WRITTEN):
        train(run, layers, after=lambda: [WRITES[write](layer.handle) for layer in layers])


def test_a_prepared_moving_average_of_a_table_is_refused(alone):
    run = alone()
    layer, average = table(), table()
    with refused(WRITTEN):
        train(run, [layer], None, average, after=lambda: average.handle.data.lerp_(layer.handle.data, 0.1))


def test_an_unprepared_moving_average_of_a_table_is_refused_when_it_is_called(alone):
    run = alone()
    layer, average = table(), table()
    train(run, [layer], after=lambda: average.handle.data.lerp_(layer.handle.data, 0.1))
    with refused(WRITTEN):
        average(ALL)


def test_a_penalty_on_the_parameters_that_are_named_weight_is_refused(alone):
    run = alone()
    model = nn.Sequential(table(), nn.Linear(3, 3))

    def penalized(ids):
        return model(ids) + sum(weight.square().sum() for name, weight in model.named_parameters() if "weight" in name)

    optimizer = optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    with refused("the loss uses its parameter `handle` directly"):
        for _ in run.epochs(1):
            for ids in run.loader(IDS, len(IDS)):
                optimizer.zero_grad()
                penalized(ids).mean().backward()
                optimizer.step()


def test_reading_and_moving_a_table_and_resuming_its_job_are_no_writes(alone, tmp_path):
    for steps, resume in ((2, ()), (4, (NEWEST,))):
        run = alone(checkpoint=str(tmp_path), resume=resume)
        layer = table().to("cpu").double().float()
        train(run, [layer], after=lambda layer=layer: layer.cpu().handle.data.norm(), steps=steps)
        with torch.inference_mode():
            layer.handle.data.sum()
            rows = layer(ALL)
    expected = plain()
    torch.testing.assert_close(rows, train_plainly(expected, optim.SGD(expected.parameters(), lr=0.1), steps=4))


# ---------------------------------------------------------------- the optimizer

SETTINGS = [  # the rows' optimizer, the script's optimizer, and a setting with its default
    ("adagrad", optim.Adagrad, "initial_accumulator_value", 0.1, 0),
    ("adagrad", optim.Adagrad, "lr_decay", 0.5, 0),
    ("adagrad", optim.Adagrad, "eps", 0.1, 1e-10),
    ("adam", optim.SparseAdam, "betas", (0.5, 0.6), (0.9, 0.999)),
    ("adam", optim.SparseAdam, "eps", 0.1, 1e-8),
]


@pytest.mark.parametrize(("name", "kind", "setting", "value", "default"), SETTINGS)
def test_rows_follow_the_optimizers_settings_unless_the_layer_was_given_its_own(
    alone, name, kind, setting, value, default
):
    for given in (None, default, value):
        run = alone()
        layers = [table(name, **{setting: given}) for _ in range(2)]
        train(run, layers, kind(nn.ModuleList(layers).parameters(), lr=0.1, **{setting: value}))
        expected = plain()
        train_plainly(expected, kind(expected.parameters(), lr=0.1, **{setting: value if given is None else given}))
        torch.testing.assert_close(layers[0](ALL), expected.weight)


@pytest.mark.parametrize("setting", ["momentum", "weight_decay"])
def test_a_setting_that_rows_cannot_have_is_refused_unless_the_layer_declines_it(alone, setting):
    run = alone()
    layer = table(**{setting: 0})
    train(run, [layer], optim.SGD(layer.parameters(), lr=0.1, **{setting: 0.5}))
    expected = plain()
    torch.testing.assert_close(layer(ALL), train_plainly(expected, optim.SGD(expected.parameters(), lr=0.1)))

    run = alone()
    layer = table()
    with refused(f"give the layer {setting}=0"):
        train(run, [layer], optim.SGD(layer.parameters(), lr=0.1, **{setting: 0.5}))


def test_rows_follow_the_betas_that_a_schedule_cycles(alone):
    def cycled(layer):
        optimizer = optim.SparseAdam(layer.parameters())
        return optimizer, optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10)

    run = alone()
    layer = table("adam")
    optimizer, schedule = cycled(layer)
    train(run, [layer], optimizer, schedule, after=schedule.step)
    expected = plain()
    optimizer, schedule = cycled(expected)
    for _ in range(3):
        train_plainly(expected, optimizer, steps=1)
        schedule.step()
    torch.testing.assert_close(layer(ALL), expected.weight)


@pytest.mark.parametrize("setting", ["weight_decay", "amsgrad"])
def test_a_setting_that_rows_cannot_have_is_refused_in_mid_training(alone, setting):
    run = alone()
    layer = table("adam")
    optimizer = optim.Adam(layer.parameters())
    with refused(f"{setting} cannot apply"):
        train(run, [layer], optimizer, after=lambda: optimizer.param_groups[0].update({setting: True}))


def test_rows_ignore_the_settings_of_another_kind_of_optimizer(alone):
    run = alone()
    layer = table("adagrad")
    train(run, [layer], optim.Adam(layer.parameters(), lr=0.1, eps=0.5))
    expected = plain()
    torch.testing.assert_close(layer(ALL), train_plainly(expected, optim.Adagrad(expected.parameters(), lr=0.1)))


@pytest.mark.parametrize("diagnostics", [True, False])
def test_a_new_optimizer_that_would_leave_the_rows_untrained_is_refused(alone, diagnostics):
    run = alone(diagnostics=diagnostics)
    layer = table()
    with pytest.raises(LoopError, match="Adam was not given to run.prepare.*cannot update 0.weight"):
        train(run, [layer], before=lambda: optim.Adam(layer.parameters()).step())


STATE_CHANGES = {
    "loaded": lambda optimizer: optimizer.load_state_dict(optimizer.state_dict()),
    "cleared": lambda optimizer: optimizer.state.clear(),
    "replaced": lambda optimizer: setattr(optimizer, "state", copy.copy(optimizer.state)),
}


@pytest.mark.parametrize("change", STATE_CHANGES)
@pytest.mark.parametrize("name", ["adam", "sgd"])
def test_a_change_of_the_optimizers_state_is_refused_if_the_rows_have_state(alone, change, name):
    run = alone()
    model = nn.ModuleList([table(name), nn.Embedding(10, 3)])
    optimizer = optim.Adam(model.parameters())
    with refused(STATE_MISSED) if name == "adam" else nullcontext():
        train(run, [*model], optimizer, after=lambda: STATE_CHANGES[change](optimizer))


@pytest.mark.parametrize("is_in_set_up", [True, False])
def test_writing_to_the_optimizer_state_of_a_handle_is_refused(alone, is_in_set_up):
    run = alone()
    layer = table("adagrad")
    optimizer = optim.Adagrad(layer.parameters())
    if is_in_set_up:
        optimizer.state[layer.handle]["sum"].fill_(0.1)
    with refused(STATE_MISSED):
        train(run, [layer], optimizer, after=lambda: is_in_set_up or optimizer.state[layer.handle]["sum"].zero_())


def test_a_warm_start_of_the_optimizer_is_refused(alone):
    run = alone()
    earlier = [plain(), plain()]
    trained = optim.Adagrad(nn.ModuleList(earlier).parameters())
    train_plainly(earlier[1], trained)
    layers = [table("adagrad"), plain()]
    optimizer = optim.Adagrad(nn.ModuleList(layers).parameters())
    optimizer.load_state_dict(trained.state_dict())
    with refused(STATE_MISSED):
        train(run, layers, optimizer)


@pytest.mark.parametrize(("name", "kind"), [("adam", optim.Adam), ("adagrad", optim.Adagrad)])
def test_a_resume_is_no_change_of_the_optimizers_state(alone, tmp_path, name, kind):
    for steps, resume in ((2, ()), (4, (NEWEST,))):
        run = alone(checkpoint=str(tmp_path), resume=resume)
        model = nn.ModuleList([table(name), nn.Embedding(10, 3)])
        train(run, [*model], kind(model.parameters()), steps=steps)
    assert run.step == 4


@pytest.mark.parametrize(
    "options", [{"momentum": 0.9}, {"weight_decay": 0.1}, {"lr_decay": 0.1}, {"optimizer": "adagrad", "lr_decay": -1}]
)
def test_a_layer_refuses_a_setting_that_its_rows_cannot_have(options):
    with pytest.raises(ConfigurationError, match=[*options][-1]):
        table(**options)


@pytest.mark.parametrize(("norm_type", "has_table"), [(2, True), (1, True), ("inf", True), ("inf", False)])
def test_clipping_is_refused_if_it_takes_another_norm_of_a_table_than_the_2_norm(alone, norm_type, has_table):
    run = alone()
    model = nn.ModuleList([nn.Embedding(10, 3), table()])
    clipped = model if has_table else model[0]
    with refused("norm_type other than 2") if has_table and norm_type != 2 else nullcontext():
        train(run, [*model], before=lambda: clip_grad_norm_(clipped.parameters(), 0.01, norm_type))
        assert 0 < torch.linalg.vector_norm(model[0].weight.grad, float(norm_type)) <= 0.0101


# ---------------------------------------------------------------- loaders and exports


LOADER_SCRIPT = """
import torch
import orch_core as orch
from orch_sync_paramserver import Embedding

run = orch.init()
items = Embedding(10, 3, optimizer="sgd", init=1.0)
run.prepare(items)

def collate(ids):
    return items(torch.tensor(ids)).detach()

for _ in run.epochs(1):
    for rows in run.loader(range(8), 8, collate_fn=collate, num_workers=1):
        pass
"""


@pytest.mark.live
def test_a_call_in_a_loaders_process_gets_an_error_that_shows_its_line(tmp_path):
    (script := tmp_path / "train.py").write_text(LOADER_SCRIPT)
    ended = run_job(tmp_path, script, workers=1, options=["--coordinators=1", "--sync=paramserver"])
    assert ended.code == 2, ended.output[-3000:]
    assert "such as a loader's, which cannot reach the rows" in ended.output
    assert "return items(torch.tensor(ids)).detach()" in ended.output


def exported(folder):
    store = plugins.installed().make_checkpoint_store(
        JobSpec(JobName("test"), checkpoint=str(folder)).checkpoint_url("")
    )
    manifest = manifests.read(store, manifests.found(store)[-1])
    torch_exports.write_file(store, manifest, folder / "run.pt", lambda _: None)
    return torch.load(folder / "run.pt", weights_only=True)


@pytest.mark.parametrize(
    ("name", "kind", "settings"),
    [
        ("adagrad", optim.Adagrad, {"lr_decay": 0.5, "initial_accumulator_value": 0.1}),
        ("adam", optim.SparseAdam, {}),
        ("adam", optim.Adam, {"eps": 1e-16}),  # Adam adds it after the bias correction, and SparseAdam before
        ("sgd", optim.SGD, {}),
    ],
)
def test_plain_pytorch_continues_from_an_export_as_if_it_had_trained_from_the_start(
    alone, tmp_path, name, kind, settings
):
    def make():
        layer = nn.Embedding.from_pretrained(WEIGHT.clone(), freeze=False, sparse=kind is not optim.Adam)
        return layer, kind(layer.parameters(), lr=0.1, **settings)

    run = alone(checkpoint=str(tmp_path))
    layer = table(name, **settings)
    train(run, [layer], kind(layer.parameters(), lr=0.1, **settings))
    saved = exported(tmp_path)
    continued, optimizer = make()
    nn.ModuleList([continued]).load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    torch.testing.assert_close(train_plainly(continued, optimizer), train_plainly(*make(), steps=6))


def test_an_optimizer_of_another_kind_is_exported_without_state_for_the_table(alone, tmp_path):
    run = alone(checkpoint=str(tmp_path))
    model = nn.ModuleList([table("adam"), nn.Embedding(10, 3)])
    train(run, [*model], optim.Adagrad(model.parameters()))
    saved = exported(tmp_path)
    assert [*saved["optimizer"]["state"]] == [1]
    assert [*saved["tables"]["0.weight"]] == ["step", "exp_avg", "exp_avg_sq"]
