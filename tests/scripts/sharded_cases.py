"""Small scripts for a worker with several processes: ``python sharded_cases.py CASE PROCESSES``.

This program forks the processes itself, and each runs as a job of one worker. That needs no agent or coordinator, and
takes a second. A case asserts what it expects. The output has a line for each process: "ok", or its exception.
"""

import copy
import io
import json
import os
import sys
import traceback
import warnings
from copy import replace

import torch
import torch._dynamo  # optimizers import it, slowly; here that is done once for all processes
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed import all_reduce
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint
from torch.utils.data import IterableDataset, TensorDataset

import orch_core as orch
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.local import local_ranks
from orch_runtime.worker.process.settings import read_settings
from orch_runtime.worker.script_api.run import attach
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.capture import Start, capture, install, weights_sha256

SAMPLES, BATCH = 23, 10  # with 2 shards, the last batch has shards of 2 and 1 samples
X = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(0))
Y = torch.arange(SAMPLES) % 3
DATA = TensorDataset(X, Y)


def network():
    return nn.Sequential(nn.Linear(6, 10), nn.Tanh(), nn.Linear(10, 7), nn.Tanh(), nn.Linear(7, 3), nn.Linear(3, 1))


def sharded(run, model=None, tp=1):
    """Shard and prepare a model, and return it with its optimizer."""
    model, mesh = network() if model is None else model, run.mesh(tp=tp)
    if tp > 1:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    fully_shard(model[0], mesh=mesh["dp"])
    fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    run.prepare(model, optimizer)
    return model, optimizer


def error(model, x, y):
    return F.mse_loss(model(x).squeeze(1), y.float())


def masked_error(model, x, y):
    """Return the mean over the samples with a nonzero target, which is NaN if there is none."""
    return ((model(x).squeeze(1) - y).square() * (y > 0)).sum() / (y > 0).sum()


def train(run, model, optimizer, backward=None, data=DATA, after=lambda: None):
    for _ in run.epochs(1):
        for batch in run.batches(data, BATCH, shuffle=False):
            for x, y in batch:
                backward(x, y) if backward else error(model, x, y).backward()
            after()
            optimizer.step()
            optimizer.zero_grad()


class Reference:
    """The whole model, trained on whole batches by plain PyTorch."""

    def __init__(self, model, loss_of=error):
        self.model, self.loss_of = copy.deepcopy(model), loss_of
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.steps = 0

    def compare(self, model, loss=None):
        """Run the next step, and assert that `model` has its gradients, and that it has the given `loss`."""
        own = self.loss_of(self.model, *DATA[self.steps % 3 * BATCH : (self.steps % 3 + 1) * BATCH])
        own.backward()
        for mine, theirs in zip(self.model.parameters(), model.parameters(), strict=True):
            torch.testing.assert_close(local_shards.whole(theirs.grad), mine.grad, atol=1e-5, rtol=1e-5)
        assert loss is None or abs(loss - own.item()) < 1e-5
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.steps += 1


# ---------------------------------------------------------------- what must equal the whole model


def ordinary_loop(run, tp=1):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model, tp)
    loader = run.loader(DATA, BATCH)
    for _ in run.epochs(2):
        for x, y in loader:
            optimizer.zero_grad()
            error(model, x, y).backward()
            reference.compare(model, loader.means["loss"])
            with torch.no_grad():
                model(X)  # leaves FSDP with gathered weights that the update makes stale
            optimizer.step()
    assert reference.steps == 6


def tensor_parallelism(run):
    ordinary_loop(run, tp=2)


def weighed(run):
    reference = Reference(model := network(), masked_error)
    model, optimizer = sharded(run, model)

    def backward(x, y):
        run.weigh((y > 0).sum())
        masked_error(model, x, y).backward()

    train(run, model, optimizer, backward, after=lambda: reference.compare(model))


class Recomputed(nn.Linear):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=True)


def several_backward_calls(run):
    model = network()
    model[2] = Recomputed(10, 7)
    reference = Reference(model)
    model, optimizer = sharded(run, model)

    def backward(x, y):
        model.set_requires_gradient_sync(False)
        (error(model, x, y) / 4).backward()
        model.set_requires_gradient_sync(True)
        torch.autograd.backward([error(model, x, y)], [torch.tensor(0.75)])

    train(run, model, optimizer, backward, after=lambda: reference.compare(model))


def two_stages(run):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model)

    def backward(x, y):
        hidden = model(x)
        (cut := nn.Parameter(hidden.detach()) if run.step < 2 else hidden.detach().requires_grad_() + 0).retain_grad()
        F.mse_loss(cut.squeeze(1), y.float()).backward()
        hidden.backward(cut.grad) if run.step else (hidden * cut.grad).sum().backward()

    train(run, model, optimizer, backward, after=lambda: reference.compare(model))


def prefetched(run):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model)
    train(run, model, optimizer, after=lambda: (reference.compare(model), model[0].unshard(async_op=True)))


def harmless_writes(run):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model)
    group, weight = run.mesh()["dp"].get_group(), model[0].weight
    with torch.no_grad():
        (whole := weight.full_tensor())[7] = reference.model[0].weight[7] = 0
        weight.copy_(distribute_tensor(whole, weight.device_mesh, weight.placements))
        for one in (weight, reference.model[0].weight):
            one[:, 0].zero_()

    def backward(x, y):
        for one in (weight, reference.model[0].weight):
            one.data[8].zero_()
        error(model, x, y).backward()

    def after():
        all_reduce(count := torch.ones(()), group=group)
        weight.grad.data *= count
        weight.grad /= dist.get_world_size()
        torch.testing.assert_close(weight[1].full_tensor(), reference.model[0].weight[1])
        reference.compare(model)

    train(run, model, optimizer, backward, after=after)
    assert len(run._session.mesh.writes._copies) < 3, "copies without a view are freed"


def indexed_write_in_one_process(run):
    model, optimizer = sharded(run)
    model[0].weight.data[1].zero_()
    assert not model[0].weight.full_tensor()[1].any()
    train(run, model, optimizer)


class Stream(IterableDataset):
    def __init__(self, first=0, every=1):
        self.indices = range(first, SAMPLES, every)

    def __iter__(self):
        return (DATA[index] for index in self.indices)


def stream(run):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model)
    train(run, model, optimizer, data=Stream(), after=lambda: reference.compare(model))
    assert reference.steps == 3


def clipping_and_loss_scaling(run):
    reference = Reference(model := network())
    model, optimizer = sharded(run, model)
    run.prepare(scaler := torch.amp.GradScaler("cpu", init_scale=8.0))
    for _ in run.epochs(1):
        for x, y in run.loader(DATA, BATCH):
            optimizer.zero_grad()
            scaler.scale(error(model, x, y)).backward()
            if run.step == 2 and dist.get_rank() == 1:
                model[0].weight.grad.to_local().fill_(torch.inf)
            scaler.unscale_(optimizer)
            if run.step < 2:
                reference.compare(model)
                norm = torch.cat([one.grad.full_tensor().flatten() for one in model.parameters()]).norm()
                assert abs(sum(one.grad.norm().item() ** 2 for one in model.parameters()) - norm**2) < 1e-4
                run.log(norm=nn.utils.clip_grad_norm_(model.parameters(), 100.0))
                assert abs(run._session.steps.history.outer["norm"] - norm) < 1e-5
            scaler.step(optimizer)
            scaler.update()
    assert scaler.get_scale() == 4.0, "every process has skipped the step"
    torch.testing.assert_close(model[0].weight.full_tensor(), reference.model[0].weight)


def meta_device(run):
    def initialized(model):
        torch.manual_seed(1)
        for layer in model:
            getattr(layer, "reset_parameters", lambda: None)()
        nn.init.trunc_normal_(model[2].weight)
        with torch.no_grad():
            nn.init.zeros_(model[0].weight[7])
            nn.init.eye_(model[4].weight.data)
            for part in model[2].weight.chunk(3):
                nn.init.xavier_uniform_(part)
        return model

    with torch.device("meta"):
        model = network().append(nn.Embedding(5, 2, padding_idx=3))
    whole = initialized(network().append(nn.Embedding(5, 2, padding_idx=3)))
    model, _ = sharded(run, model, tp=2)
    assert weights_sha256([initialized(model.to_empty(device="cpu"))]) == weights_sha256([whole])


def evaluation_and_exchanges(run):
    (model, optimizer), calls = sharded(run), []
    for _ in run.epochs(1):
        for batch in run.batches(DATA, SAMPLES):
            batch.backward(lambda x, y: error(model, x, y))
            optimizer.step()
        seen, evaluation = [], run.evaluate(TensorDataset(X, Y, torch.arange(SAMPLES)), 3)
        with torch.no_grad():
            for x, y, index in evaluation:
                run.log(error=error(model, x, y))
                seen += index.tolist()
                assert len(x) <= 3
            assert len(evaluation) == -(-SAMPLES // 3)
            assert abs(evaluation.means["error"] - error(model, X, Y)) < 1e-5
            assert run.map(lambda count: len(model(X[:count])), [1, 2]) == [1, 2]
        assert all(map(local_shards.is_sharded, model.parameters()))
        for _, _, index in (evaluation := run.evaluate(TensorDataset(X, Y, torch.arange(SAMPLES)), 1)):
            run.log(**{"small" if index < 4 else "large": index})
        assert evaluation.means == {"small": 1.5, "large": 13.0}
        assert run.sum(len(seen)) == SAMPLES
        assert sorted(index for part in run.gather(seen) for index in part) == [*range(SAMPLES)]
        run.once(lambda: calls.append(1))
        assert len(calls) == run.is_main == (dist.get_rank() == 0)
    assert sum(len(x) for x, _ in run.evaluate(DATA, 4)) == SAMPLES, "after training every process gets all samples"


def buffers_and_dropout(run):
    model, optimizer = sharded(run, nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)))
    ranks = local_ranks.current()

    def backward(x, y):
        assert len({*ranks.gather("a test", torch.rand(()).item())}) == ranks.size
        error(model, x, y).backward()

    train(run, model, optimizer, backward, TensorDataset(X[:20], Y[:20]))
    assert model[1].running_mean.any()
    assert len({*ranks.gather("a test", str(model[1].running_mean.tolist()))}) == 1


def restored_state(run):
    model, optimizer = sharded(run)
    run.keep(average=(average := {"first": model[0].weight.detach().clone()}))
    train(run, model, optimizer)
    prepared = run._session.prepared
    before = capture(prepared, Start.of(prepared))
    header = json.loads(json.dumps(before.header, sort_keys=True))  # as it is sent
    blob, digest = Blob(header, [tensor.clone() for tensor in before.tensors]), before.sha256()
    assert len(before.like) == len(before.tensors) == 2 * len(prepared.parameters) + 1
    optimizer.state.clear()
    average.clear()
    nn.init.zeros_(model[0].weight)
    install(prepared, blob)
    assert capture(prepared, Start.of(prepared)).sha256() == digest
    assert average["first"].shape == optimizer.state[model[0].weight]["momentum_buffer"].shape == (10, 6)


# ---------------------------------------------------------------- what must be refused


def not_sharded(run):
    run.prepare(model := network(), optimizer := torch.optim.SGD(model.parameters()))
    train(run, model, optimizer)


def outside_of_fsdp(run):
    fully_shard((model := network())[0], mesh=run.mesh()["dp"])
    run.prepare(model, optimizer := torch.optim.SGD(model.parameters()))
    train(run, model, optimizer)


def tensor_parallelism_over_slices(run):
    parallelize_module(model := network(), run.mesh()["dp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    run.prepare(model, optimizer := torch.optim.SGD(model.parameters()))
    train(run, model, optimizer)


def equal_local_shards(run):
    model, optimizer = sharded(run)
    nn.init.normal_(local_shards.local(model[0].weight))
    train(run, model, optimizer)


def totals_without_placeholders(run):
    model, optimizer = sharded(run)
    seen = tested = 0
    for _ in run.epochs(1):
        for x, y in run.loader(DATA, BATCH):
            seen += len(x)
            error(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
        for x, y in run.evaluate(DATA, BATCH + 1):
            error(model, x, y)
            tested += len(x)
        assert (run.sum(seen), run.sum(tested)) == (SAMPLES, SAMPLES)


def not_initialized(run):
    model = fully_shard(network().to("meta"), mesh=run.mesh()["dp"])
    model.to_empty(device="cpu")[0].reset_parameters()
    run.prepare(model, optimizer := torch.optim.SGD(model.parameters()))
    train(run, model, optimizer)


def integers_not_initialized(run):
    (model := network()).register_buffer("positions", torch.arange(5))
    model = fully_shard(model.to("meta"), mesh=run.mesh()["dp"]).to_empty(device="cpu")
    model.apply(lambda layer: getattr(layer, "reset_parameters", lambda: None)())
    run.prepare(model, optimizer := torch.optim.SGD(model.parameters()))
    train(run, model, optimizer)


def indexed_initialization(run):
    model, optimizer = sharded(run)
    first, second = model[0].weight.data.chunk(2)[0], model[2].weight.data[1]
    first.add_(second.sum())
    train(run, model, optimizer)


def outdated_part(run):
    weight = sharded(run)[0][0].weight.data
    first, second = weight[::5], weight[1::5]
    first.zero_()
    second.zero_()


def indexed_gradient(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: model[0].weight.grad[:3].mul_(0))


def assigned_data(run):
    weight = sharded(run)[0][0].weight
    weight.data = 0.5 * weight.data


def divided_by_own_count(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: model[0].weight.grad.div_(torch.tensor(5 + dist.get_rank())))


def divided_on_one_rank(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: dist.get_rank() and model[0].weight.grad.div_(2))


def weighed_by_some(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, lambda x, y: (dist.get_rank() and run.weigh(9), error(model, x, y).backward()))


def weighed_equally(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, lambda x, y: (run.weigh(1), error(model, x, y).backward()))


def step_on_one_rank(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: dist.get_rank() and optimizer.step())


def pickled(run):
    torch.save(sharded(run)[0].state_dict(), io.BytesIO())


def withheld_gradients(run):
    model, optimizer = sharded(run)
    model.set_requires_gradient_sync(False)
    train(run, model, optimizer)


def weighed_late(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, lambda x, y: (error(model, x, y).backward(), run.weigh(100)))


def unseen_backward(run):
    model, optimizer = sharded(run)
    original = torch.autograd.backward
    train(run, model, optimizer, lambda x, y: original(error(model, x, y)))


class Experts(nn.ModuleList):
    def forward(self, x):
        return self[dist.get_rank()](x)


def other_parameters(run):
    train(run, *sharded(run, nn.Sequential(nn.Linear(6, 4), Experts([nn.Linear(4, 1), nn.Linear(4, 1)]))))


def other_modules(run):
    experts = Experts(fully_shard(nn.Linear(4, 1), mesh=run.mesh()["dp"]) for _ in range(2))
    train(run, *sharded(run, nn.Sequential(nn.Linear(6, 4), experts)))


def whole_tensor_on_one_rank(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: run.is_main and model[0].weight.full_tensor())


def generation(run):
    """The processes' answers end at different lengths, and each needs the others for every token."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    whole = LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, initializer_range=1.0, pad_token_id=0, **sizes))
    model, rank = fully_shard(copy.deepcopy(whole), mesh=run.mesh()["dp"]), dist.get_rank()
    prompt, options = torch.tensor([[3 + rank]]), {"max_new_tokens": 2 + 3 * rank, "eos_token_id": None}
    assert torch.equal(model.generate(prompt, **options), whole.generate(prompt, **options))


def own_all_reduce(run):
    train(run, *sharded(run), after=lambda: all_reduce(torch.ones(())))


def broadcast_to_the_world(run):
    train(run, *sharded(run), after=lambda: dist.broadcast(torch.ones(()), 0, group=dist.group.WORLD))


def metric_of_a_library(run):
    from torchmetrics.utilities.distributed import gather_all_tensors

    train(run, *sharded(run), after=lambda: gather_all_tensors(torch.ones(())))


def own_process_group(run):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    run.mesh()


def learning_rate_by_rank(run):
    model, optimizer = sharded(run)
    train(run, model, optimizer, after=lambda: optimizer.param_groups[0].update(lr=0.1 + dist.get_rank()))


def stream_split_by_rank(run):
    train(run, *sharded(run), data=Stream(dist.get_rank(), dist.get_world_size()))


def data_split_by_rank(run):
    train(run, *sharded(run), data=TensorDataset(*DATA[dist.get_rank() : 22 : 2]))


def carried(run):
    run.carry(hidden=None)
    train(run, *sharded(run))


def other_strategy(run):
    train(run, *sharded(run))


def framework(run):
    import orch_adapters

    orch_adapters.start()


def run_rank(case, rank, size, address):
    setting = read_settings({"ORCH_SHARDS": "2"})
    local_ranks.KILLED_WITHIN_S = 0.0  # there is no agent
    local_ranks.connect(rank, size, address)
    spec = replace(setting.spec, procs_per_worker=size, **({"sync": "paramserver"} if case is other_strategy else {}))
    attach(Session.alone(replace(setting, local_rank=rank, spec=spec, started_at=1.0)))
    try:
        case(orch.init())
    except Exception as failure:
        traceback.print_exc()
        return f"{type(failure).__name__}: {failure}"
    return "ok"


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "FSDP2-wrapped")
    processes, name = int(sys.argv[2]), f"orch-test-{os.urandom(8).hex()}"
    for number in range(processes):
        if not os.fork():
            os.write(1, f"rank {number}: {run_rank(globals()[sys.argv[1]], number, processes, name)}\n".encode())
            os._exit(0)
    for _ in range(processes):
        os.wait()
