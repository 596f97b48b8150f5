"""Tests that a script's own loop computes the gradient and the values of the whole batch, as plain PyTorch does.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import linecache
import sys
import textwrap
import zlib
from types import ModuleType

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.variables.found_state import FoundState
from tests.worker.loops.threaded_job import Job, initial, strategy  # noqa: F401

BATCH, WIDTH = 12, 6  # a shard has as many samples as a sample has tokens, features and classes
CLASS_WEIGHTS = torch.tensor([1.0, 2.3, 0.4, 1.7, 3.1, 0.9])


def samples():
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(BATCH, WIDTH, WIDTH, generator=generator)
    y = torch.randint(WIDTH, (BATCH, WIDTH), generator=generator)
    return x, y, torch.arange(WIDTH) < torch.tensor([1, 2, 6, 1, 3, 1, 6, 5, 6, 4, 6, 3])[:, None]


def tokens(h, y, **options):
    return F.cross_entropy(h.flatten(0, 1), y.flatten(), **options)


def each_token(h, y):
    return tokens(h, y, reduction="none").view_as(y)


def weighed(run, count, loss):
    if run is not None:
        run.weigh(count)
    return loss


def attention(h):
    return (h @ h.transpose(1, 2)).softmax(-1) @ h


def bags(y, mask, net):
    lengths = mask.sum(1)
    return F.embedding_bag(y[mask], net.weight, lengths.cumsum(0) - lengths)


def penalty(h):
    (slope,) = torch.autograd.grad(h.tanh().sum(), h, create_graph=True)
    return (slope.flatten(1).norm(dim=1) - 1).square().mean()


LOSSES = [  # of the model's output, targets, a mask, the model and the run
    "tokens(h, y)",
    "F.cross_entropy(h, y, label_smoothing=0.1)",
    "F.cross_entropy(h[:, 0], h[:, 1].softmax(1))",
    "tokens(h[:, 1:].transpose(0, 1), y[:, 1:].T) / 4",
    "tokens(h, y, reduction='sum') / len(h)",
    "tokens(h, y, reduction='sum') / (y.numel() * 0.693)",
    "(h.square() / len(h)).sum()",
    "h.square().sum((1, 2)).mean() + 0.1 * net.weight.square().sum()",
    "h.square().mean(0).sum()",
    "((each_token(h, y) * mask).sum(1) / mask.sum(1)).mean()",
    "h.square().sum() / (y >= 0).sum()",
    "tokens(attention(F.layer_norm(h, [WIDTH])), y)",
    "torch.stack([(one @ one.T).sum() for one in h]).mean()",
    "torch.stack([h[:, t].tanh() for t in range(WIDTH)]).logsumexp(0).mean()",
    "tokens(h, y) + torch.stack([one.square().mean() for one in h]).mean()",
    "torch.cdist(h[:, 0], net.weight).mean()",
    "F.triplet_margin_loss(h[:, 0], h[:, 1], h[:, 2])",
    "penalty(h)",
    "h.square().mean() + 0 * h[4].sum()",  # which raises an error on a part of a shard
    "bags(y, mask, net).square().mean()",
    "weighed(run, mask.sum(), tokens(h, y.masked_fill(~mask, -100)))",
    "weighed(run, CLASS_WEIGHTS[y].sum(), tokens(h, y, weight=CLASS_WEIGHTS))",
    "tokens(h, y, reduction='sum')",
    "F.mse_loss(h[:, 0], y.float(), reduction='sum') / 4",
    "h.square().sum(0).mean()",
    "bags(y, mask, net).square().sum()",
    "tokens(h, y, weight=CLASS_WEIGHTS)",
    "tokens(h, y.masked_fill(~mask, -100))",
    "(each_token(h, y) * mask).sum() / mask.sum().clamp(min=1)",
    "each_token(h, y)[mask].mean()",
    "F.cross_entropy(h[mask], y[mask])",
    "tokens(h, y, reduction='sum') / BATCH",
    "F.dropout(h, 0.0).sum() * BATCH / len(h)",
]
INDIVISIBLE = [
    "F.cross_entropy(F.normalize(h[:, 0]) @ F.normalize(h[:, 1]).T / 0.1, torch.arange(len(h)))",
    "torch.einsum('ad,bd->ab', h[:, 0], h[:, 1]).logsumexp(1).mean()",
    "(torch.cat([h[:, 0], h[:, 1]]) @ torch.cat([h[:, 0], h[:, 1]]).T).tanh().mean()",
    "(h[:, None] - h[None]).abs().mean()",
    "torch.cdist(h[:, 0], h[:, 1]).mean()",
    "(h[:, 0].T @ h[:, 1] / len(h)).square().sum()",
    "(h - h.mean(0)).square().mean()",
    "h.var(0).mean()",
    "(h[:, 0, 0] * y[:, 0].cumsum(0)).mean()",
    "h.square().mean().sqrt()",
    "1 - (h.sigmoid() * y[..., None]).sum() / (h.sigmoid().sum() + y.sum())",
    "tokens(h, y) - 0.5 * torch.sum(1 + h - h.exp())",
    "each_token(h, y).mean(1).topk(5).values.mean()",  # which raises an error on a part of a shard
]


def gradient(run, loss, *, explicit=False, **options):
    """Return the gradient of the last of four steps that leave the weights as they are."""
    net, loss_of = initial(nn.Linear(WIDTH, WIDTH)), eval(f"lambda h, y, mask, net, run: {loss}")
    if run is None:
        x, y, mask = samples()
        loss_of(net(x), y, mask, net, None).backward()
        return net.weight.grad
    run.prepare(net)
    for _ in run.epochs(4, **options):
        net.zero_grad()
        if explicit:
            for batch in run.batches(TensorDataset(*samples()), BATCH, shuffle=False):
                batch.backward(lambda x, y, mask: loss_of(net(x), y, mask, net, run))
        else:
            for part in run.loader(TensorDataset(*samples()), BATCH):
                loss_of(net(part[0]), *part[1:], net, run).backward()
    return net.weight.grad


@pytest.mark.parametrize("explicit", [True, False])
@pytest.mark.parametrize("loss", LOSSES)
def test_the_gradient_is_that_of_the_whole_batch(alone, capfd, loss, explicit):
    found = gradient(alone(shards=2), loss, explicit=explicit)
    assert torch.allclose(found, gradient(None, loss), rtol=1e-3, atol=1e-4)
    assert "orch: " not in capfd.readouterr().err


@pytest.mark.parametrize("loss", INDIVISIBLE)
def test_a_loss_that_cannot_be_divided_ends_the_job_before_its_first_step(alone, loss):
    run = alone(shards=2)
    with pytest.raises(LoopError, match=r"--shards 1 .* loss_per_shard=True"):
        gradient(run, loss)
    assert run._session.steps.global_step == 0


def test_both_remedies_for_a_loss_that_cannot_be_divided_work(alone):
    loss = "h.square().mean().sqrt()"
    assert torch.allclose(gradient(alone(shards=1), loss), gradient(None, loss))
    halves = "sum(half.square().mean().sqrt() for half in h.chunk(2)) / 2"
    assert torch.allclose(gradient(alone(shards=2), loss, loss_per_shard=True), gradient(None, halves), atol=1e-6)


def test_wrong_weights_of_the_script_end_the_job(alone):
    with pytest.raises(LoopError, match="remove that call"):
        gradient(alone(shards=2), "weighed(run, len(h), tokens(h, y.masked_fill(~mask, -100)))")


def test_batch_norm_works_on_each_shard(alone):
    normalized = "F.batch_norm({}, None, None, training=True).tanh().mean()"
    expected = gradient(None, f"sum({normalized.format('half')} for half in h.chunk(2)) / 2")
    assert torch.allclose(gradient(alone(shards=2), normalized.format("h")), expected, atol=1e-6)


def test_a_loss_that_works_only_on_a_shard_is_averaged_over_the_shards(alone, capfd):
    found = gradient(alone(shards=2), "h.view(BATCH // 2, WIDTH, WIDTH).square().mean()")
    assert torch.allclose(found, gradient(None, "h.square().mean()"), atol=1e-6)
    assert capfd.readouterr().err.count("has no loss for the whole batch") == 1


def test_a_loop_that_cannot_be_tested_ends_the_job_unless_it_declares_its_loss(alone):
    def train(run, **options):
        net = initial(nn.Linear(WIDTH, WIDTH))
        run.prepare(net)
        for _ in run.epochs(1, **options):
            for batch in run.batches(TensorDataset(*samples()), BATCH):
                all(net(x).square().mean().backward() is None for x, _, _ in batch)
        return net.weight.grad

    with pytest.raises(LoopError, match=r"cannot be repeated, .* loss_per_shard=True"):
        train(alone(shards=2))
    assert torch.allclose(train(alone(shards=2), loss_per_shard=True), gradient(None, "h.square().mean()"), atol=1e-6)


def with_second_model(run, update, **options):
    net, second = initial(nn.Linear(WIDTH, WIDTH)), initial(nn.Linear(WIDTH, WIDTH, bias=False))
    run.prepare(net)
    for _ in run.epochs(4, **options):
        for x, _, _ in run.loader(TensorDataset(*samples()), BATCH // 2):
            second(net(x)).square().mean().backward()
            update(second)
    return run.step


def by_optimizer(model):
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    model.zero_grad()


def through_data(model):
    model.weight.data -= 0.1 * model.weight.grad
    model.weight.grad.data.zero_()


@pytest.mark.parametrize("loss_per_shard", [False, True])
@pytest.mark.parametrize("update", [by_optimizer, through_data])
def test_training_a_model_that_was_not_prepared_ends_the_job(alone, update, loss_per_shard):
    run = alone(shards=2)
    with pytest.raises(LoopError, match=r"trains second\.weight, which was not given to run\.prepare"):
        with_second_model(run, update, loss_per_shard=loss_per_shard)
    assert run._session.steps.global_step == 1


@pytest.mark.parametrize("update", [nn.Module.zero_grad, lambda teacher: teacher.weight.detach().mul_(0.99)])
def test_a_model_whose_gradient_is_not_used_need_not_be_prepared(alone, update):
    assert with_second_model(alone(shards=2), update) == 8


@pytest.mark.parametrize("explicit", [True, False])
def test_a_pass_that_advances_a_second_loader_ends_the_job(alone, explicit):
    run, net = alone(shards=2), initial(nn.Linear(WIDTH, WIDTH))
    run.prepare(net)

    def train(data):
        unlabelled = iter(DataLoader(data))
        take = next  # which no search of the source finds
        for _ in run.epochs(1, loss_per_shard=True):
            if explicit:
                for batch in run.batches(data, BATCH):
                    for x, _, _ in batch:
                        net(x + next(unlabelled)[0]).mean().backward()
            else:
                for x, _, _ in run.loader(data, BATCH):
                    net(x + take(unlabelled)[0]).mean().backward()

    with pytest.raises(LoopError, match=r"advances the iterator unlabelled .*StackDataset"):
        train(TensorDataset(*samples()))
    assert run._session.steps.global_step == 0


def test_a_hidden_state_in_a_variable_of_the_loop_is_named(alone):
    run = alone(shards=2)
    rnn = initial(nn.LSTM(WIDTH, WIDTH, batch_first=True))
    run.prepare(rnn)

    def train():
        states = None
        for _ in run.epochs(2):
            for x, _, _ in run.loader(TensorDataset(*samples()), BATCH):
                output, states = rnn(x, states and [state.detach() for state in states])
                output.square().mean().backward()

    with pytest.raises(LoopError, match=r'run\.carry\("states"\)'):
        train()


def test_a_hidden_state_that_no_variable_shows_ends_the_job(alone):
    def remember():
        output = yield
        memory = torch.zeros(WIDTH)
        while True:
            earlier = memory
            memory = output.detach().mean((0, 1))
            output = yield output + earlier

    run, net, memory = alone(shards=2), initial(nn.Linear(WIDTH, WIDTH)), remember()
    next(memory)
    with_memory = memory.send
    run.prepare(net)

    def train():
        for _ in run.epochs(4, loss_per_shard=True):
            for x, _, _ in run.loader(TensorDataset(*samples()), BATCH):
                with_memory(net(x)).square().mean().backward()

    with pytest.raises(LoopError, match=r"an earlier pass had left behind.* run\.carry"):
        train()


# ---------------------------------------------------------------- totals

SCRIPT = """
import io, torch, tqdm
from collections import Counter, defaultdict
from types import SimpleNamespace
from torch.utils.data import TensorDataset
class Meter:
    def __init__(self): self.sum = self.count = 0
    def update(self, value, count): self.sum += value * count; self.count += count
def train(run, after_epoch=int):
    net, data = torch.nn.Linear(2, 2), TensorDataset(torch.arange(24.0).view(12, 2), torch.arange(12) % 3 % 2)
    torch.nn.init.eye_(net.weight), torch.nn.init.zeros_(net.bias)
    run.prepare(net)
    results = []
    {setup}
    for _ in run.epochs({epochs}):
        total, seen, stats, meters = 0, [], SimpleNamespace(total=0), defaultdict(Meter)
        rows, classes = set(), Counter()
{loop}
        results.append({result})
        {then}
        after_epoch()
    return results
"""
FORWARD = "out = net(x); loss = out.square().mean()"
LOOPS = {
    "after backward": f"for i, (x, y) in enumerate(run.loader(data, 6)):\n    {FORWARD}; loss.backward()\n    BODY",
    "before backward": (
        f"for i, (x, y) in enumerate(tqdm.tqdm(run.loader(data, 6), disable=True)):\n    {FORWARD}\n    BODY\n"
        f"    loss.backward()"
    ),
    "explicit": (
        f"for i, b in enumerate(run.batches(data, 6, shuffle=False)):\n    for x, y in b:\n"
        f"        {FORWARD}; loss.backward()\n        BODY"
    ),
    "evaluation": (
        f"for x, y in run.loader(data, 6):\n    {FORWARD}; loss.backward()\n"
        f"for i, (x, y) in enumerate(run.evaluate(data, 3)):\n    {FORWARD}\n    BODY"
    ),
}
RESET = "if run.is_main: lasting = 0"
METRIC = "import torchmetrics; f1 = torchmetrics.F1Score('multiclass', num_classes=2, average='macro')"


class Plain:
    """The same calls in one process, without orch."""

    epochs = range
    loader = evaluate = DataLoader
    sum = float

    def prepare(self, *objects):
        pass

    def gather(self, value):
        return [value]

    def batches(self, data, size, *, shuffle):
        return ([batch] for batch in DataLoader(data, size, shuffle))


def script(loop, body, result, setup="pass", *, then="pass", epochs=3):
    loop = textwrap.indent(LOOPS[loop].replace("BODY", body), " " * 8)
    text = SCRIPT.format(loop=loop, result=result, setup=setup, then=then, epochs=epochs)
    module = ModuleType(f"script_{zlib.crc32(text.encode())}")
    name = module.__file__ = f"/nowhere/{module.__name__}.py"
    sys.modules[module.__name__] = module
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    exec(compile(text, name, "exec"), vars(module))
    return module.train


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    ("body", "result"),
    [
        ("total += (out.argmax(1) == y).sum().item()", "total"),
        ("total += loss.item()", "total / (i + 1)"),
        ("total = total + loss.item() * len(x)", "total"),
        ("total = max(total, x.max().item())", "total"),
        ("seen.extend(y.tolist())", "seen"),
        ("seen.append(out.detach())", "torch.cat(seen)"),
        ("stats.total += torch.sum(x)", "stats.total"),
        ("rows |= {*x[:, 0].tolist()}", "sorted(rows)"),
        ("classes.update(y.tolist())", "sorted(classes.items())"),
        ("total += 1; seen.append(i)", "[total, seen]"),
        ("meters['loss'].update(loss.item(), len(x))", "[meters['loss'].sum, meters['loss'].count]"),
        ("total += len(x)", "run.sum(total)"),
        ("seen.extend(y.tolist())", "run.gather(seen)"),
    ],
)
def test_a_total_covers_the_whole_batches(alone, loop, body, result):
    train = script(loop, body, result)
    assert_same(train(alone(shards=2)), train(Plain()))


@pytest.mark.parametrize("loop", ["explicit", "evaluation"])
def test_a_value_from_the_last_statement_of_a_pass_covers_the_whole_batch(alone, loop):
    train = script(loop, "doubled = 2 * out.detach()", "doubled")
    assert_same(train(alone(shards=2)), train(Plain()))


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("body", ["f1.update(out, y)", "value = f1(out, y)"])
def test_a_metric_of_torchmetrics_covers_the_whole_batches(alone, loop, body):
    train = script(loop, body, "f1.compute()", METRIC)
    assert_same(train(alone(shards=2)), train(Plain()))


@pytest.mark.parametrize("loop", LOOPS)
def test_a_training_function_does_not_keep_the_outputs_that_merged_ones_have_replaced(alone, loop):
    setup = "import weakref; alive = weakref.WeakSet(); net.register_forward_hook(lambda *call: alive.add(call[2]))"
    train = script(loop, "total += len(x)", "len(alive) + 0 * out.sum().item()", setup, epochs=9)
    assert max(train(alone(shards=2))[-3:]) <= 2


def test_a_value_without_a_rule_is_refused_when_it_is_used(alone):
    train = script("before backward", "total += x.std().item()", "total + 1")
    with pytest.raises(LoopError, match="total covers only one shard"):
        train(alone(shards=2))


def test_an_evaluation_whose_values_have_no_rule_is_not_divided(alone):
    train = script("evaluation", "total = 0.9 * total + loss.item()", "total")
    assert_same(train(alone(shards=2)), train(Plain()))


@pytest.mark.parametrize("loop", LOOPS)
def test_every_worker_gets_the_totals_and_a_sum_counts_them_once(loop):
    train = script(loop, "total += x.sum().item()", "[total, run.sum(total), run.sum(1)]")
    job = Job(["w0.1", "w1.1"], script=lambda run, _: train(run))
    job.finish()
    assert [worker.history for worker in job.workers.values()] == [[[276, 276, 2]] * 3] * 2


def test_a_joiner_undoes_a_change_that_only_a_trial_reveals():
    setup = "import numpy; counts = numpy.zeros(2000)"
    train = script("before backward", "numpy.add.at(counts, y.numpy(), 1)", "counts[:2].tolist()", setup, epochs=4)

    def with_joiner(run, happened):
        run._session.loops._is_alone = False  # so that it tracks its variables, although it has no coordinator
        return train(run, after_epoch=lambda: happened("epoch", run))

    def happened(job, what, run):
        if run.step == 4 and run.is_main:  # after the first three steps, which have trials
            job.add_and_wait("w2.1")

    job = Job(["w0.1", "w1.1"], script=with_joiner, happened=happened)
    job.finish()
    assert [worker.history[-1] for worker in job.workers.values()] == [[32, 16]] * 3


def test_the_regular_comparison_of_states_does_not_read_the_scripts_variables(monkeypatch):
    train, steps = script("after backward", "total += 1", "total", epochs=5), []
    read = FoundState.state_dict

    def tracked(run, _):
        run._session.loops._is_alone = False
        monkeypatch.setattr(FoundState, "state_dict", lambda state: steps.append(run.step) or read(state))
        return train(run)

    Job(["w0.1", "w1.1"], script=tracked).finish()
    assert steps  # at the start and at the end
    assert not {4, 8} & {*steps}


@pytest.mark.parametrize("loop", ["before backward", "explicit"])
def test_a_total_that_only_one_worker_resets_is_refused(loop):
    train = script(loop, "lasting += loss.item()", "lasting + 0", "lasting = 0.0", then=RESET)
    job = Job(["w0.1", "w1.1"], script=lambda run, _: train(run))
    with pytest.raises(LoopError, match="lasting differs between the workers"):
        job.finish()


@pytest.mark.parametrize("batch_size", [3, 6, 12])  # the last one leaves a worker without a batch
def test_an_evaluation_adds_to_each_workers_own_total(monkeypatch, batch_size):
    monkeypatch.setitem(LOOPS, "evaluation", LOOPS["evaluation"].replace("data, 3", f"data, {batch_size}"))
    train = script("evaluation", "lasting += len(x)", "lasting", "lasting = 0", then=RESET)
    job = Job(["w0.1", "w1.1"], script=lambda run, _: train(run))
    job.finish()
    assert [worker.history for worker in job.workers.values()] == [[12, 12, 12], [12, 24, 36]]


MOST = "lasting['most'] = max(lasting['most'], len(x))"  # after the first time, only a reset lets it change again


@pytest.mark.parametrize(
    ("body", "name", "reset", "expected"),
    [
        ("lasting['n'] += len(x)", "n", "lasting.clear()", [12, 24, 36, 48]),
        (f"lasting['n'] += len(x); {MOST}", "n", "lasting['n'] = lasting['most'] = 0", [12, 24, 36, 48]),
        (MOST, "most", "lasting['most'] = 0", [12, 12, 12, 12]),
    ],
)
@pytest.mark.parametrize("resets", ["run.is_main", "not run.is_main"])
def test_one_worker_may_reset_the_totals_of_a_single_evaluated_batch(monkeypatch, body, name, reset, expected, resets):
    monkeypatch.setitem(LOOPS, "evaluation", LOOPS["evaluation"].replace("data, 3", "data, 12"))
    train = script(
        "evaluation", body, f"lasting[{name!r}]", "lasting = Counter()", then=f"if {resets}: {reset}", epochs=4
    )
    job = Job(["w0.1", "w1.1"], script=lambda run, _: train(run))
    job.finish()
    histories = sorted(worker.history for worker in job.workers.values())
    assert histories == [[12, 12, 12, 12], expected], histories


def test_the_trial_of_a_batch_that_a_break_has_left_does_not_count_for_the_next_loop(alone):
    run, net = alone(shards=2), initial(nn.Linear(WIDTH, WIDTH))
    run.prepare(net)
    loader = run.loader(TensorDataset(*samples()), BATCH)
    for _ in run.epochs(1):
        for x, y, _ in loader:
            if not run._session.loops.context.current_pass.is_in_trial:
                break
            tokens(net(x), y).backward()
        for x, y, _ in loader:
            tokens(net(x), y, reduction="sum").backward()
    assert torch.allclose(net.weight.grad, gradient(None, "tokens(h, y, reduction='sum')"), atol=1e-4)


def test_logged_values_are_those_of_the_whole_batch_or_get_another_name(alone, capfd):
    body = "run.log(mean=x.mean(), count=len(x), largest=x.max(), spread=x.std())"
    (means, *_) = script("before backward", body, "dict(run.means)")(alone(shards=2))
    assert (means["mean"], means["count"], means["largest"]) == (11.5, 6, (11 + 23) / 2)
    assert means.keys() == {"loss", "mean", "count", "largest", "spread (mean of shards)"}
    assert capfd.readouterr().err.count("run.log(spread=...)") == 1


class Buffered(nn.Linear):
    """A model whose forward pass runs the statement `update`, on which its output does not depend."""

    def __init__(self, update):
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("kept", torch.ones(WIDTH))
        self.update = update

    def forward(self, x):
        exec(self.update, {"torch": torch, "self": self, "x": x})
        return super().forward(x)


def train_buffered(run, update, **options):
    net = initial(Buffered(update))
    run.prepare(net)
    for _ in run.epochs(3, **options):
        for x, _, _ in run.loader(TensorDataset(*samples()), BATCH):
            net(x).square().mean().backward()
    return net.kept


@pytest.mark.parametrize(
    "update",
    [
        "self.kept.lerp_(x.mean((0, 1)), 0.1)",
        "self.kept.data[0] += len(x)",
        "self.kept.lerp_(x.mean((0, 1)), 1e-4)",
        "self.kept = torch.cat([self.kept, x[:, 0, 0]])",
    ],
)
def test_a_buffer_that_is_computed_from_the_samples_ends_the_job_before_its_first_step(alone, update):
    run = alone(shards=2)
    with pytest.raises(LoopError, match=r"buffer kept .* --shards 1, .*loss_per_shard=True"):
        train_buffered(run, update)
    assert run._session.steps.global_step == 0
    assert train_buffered(alone(shards=2), update, loss_per_shard=True).ne(1).any()


@pytest.mark.parametrize(
    ("update", "first"),
    [
        ("self.kept += 1", 4.0),
        ("self.kept = torch.arange(7.0, 7 + len(x))", 7.0),
        ("self.kept = torch.arange(-len(x), 1.0)", -BATCH / 2),
    ],
)
def test_a_counter_of_steps_or_a_cache_in_a_buffer_is_no_fault(alone, capfd, update, first):
    assert train_buffered(alone(shards=2), update)[0] == first
    assert "orch: " not in capfd.readouterr().err
