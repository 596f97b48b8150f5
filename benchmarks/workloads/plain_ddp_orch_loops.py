"""Workload of throughput.py: one training, written for plain PyTorch, DistributedDataParallel and orch.

    plain_ddp_orch_loops.py {plain,whole,ddp,ddp-passes,limit,orch,orch-loader} WORKLOAD BATCH SECONDS FOLDER

All variants use the same model, data, optimizer, seed and global batch. Each process writes its steps' end times and
its peak memory to FOLDER. If FOLDER contains a gate socket, the process runs in turns instead: see `../take_turns.py`.
"""

import json
import os
import runpy
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, Dataset, RandomSampler, Sampler, TensorDataset

SEED = 7
SAMPLES = 19_200  # twenty of the largest batches
VOCABULARY = 256
EXAMPLES = Path(__file__).parents[2] / "examples"


# ---------------------------------------------------------------- the loops


def plain(workload: Workload, batch_size: int, seconds: float, folder: Path, *, whole: bool = False) -> None:
    """Train with a plain PyTorch loop. With `whole`, index a TensorDataset by batch instead of by sample."""
    torch.manual_seed(SEED)
    there = device()
    model = workload.model().to(there)
    data = workload.data()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    steps = timed(workload, seconds, folder)
    seen = 0.0
    loader = DataLoader(data, batch_size, shuffle=True, drop_last=True)
    if whole and isinstance(data, TensorDataset):
        loader = by_batches(data, batch_size, RandomSampler(data))
    while not steps.over:
        for batch in loader:
            loss = workload.loss(model, on(there, batch))
            loss.backward()
            seen += loss.item()
            optimizer.step()
            optimizer.zero_grad()
            if steps.ended():
                break
    steps.write(folder)


def ddp(
    workload: Workload, batch_size: int, seconds: float, folder: Path, passes: int = 1, *, syncs: bool = True
) -> None:
    """Train with DistributedDataParallel, accumulating gradients over `passes` passes per process and step.

    Without `syncs`, each process trains its own model on its part of the batch, and exchanges nothing.
    """
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel
    from torch.utils.data.distributed import DistributedSampler

    there = device(int(os.environ["LOCAL_RANK"]))
    shared = there.type == "cpu" or torch.accelerator.device_count() < int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo" if shared else None)  # NCCL wants a GPU for each process
    torch.manual_seed(SEED)
    data = workload.data()
    model = workload.model().to(there)
    if syncs:
        model = DistributedDataParallel(model, gradient_as_bucket_view=True, static_graph=passes == 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    steps = timed(workload, seconds, folder, from_first_rank)
    seen = 0.0
    mine = batch_size // dist.get_world_size() // passes
    sampler: DistributedSampler[Any] = DistributedSampler(data, seed=SEED, drop_last=True)
    loader = DataLoader(data, mine, sampler=sampler, drop_last=True)
    if isinstance(data, TensorDataset):
        loader = by_batches(data, mine, sampler)
    epoch = number = 0
    while not steps.over:
        sampler.set_epoch(epoch)
        for batch in loader:
            number += 1
            if number % passes and isinstance(model, DistributedDataParallel):
                with model.no_sync():
                    workload.loss(model, on(there, batch)).backward()
                continue
            loss = workload.loss(model, on(there, batch))
            loss.backward()
            seen += loss.item()
            optimizer.step()
            optimizer.zero_grad()
            if steps.ended():
                break
        epoch += 1
    steps.write(folder)  # the group stays until this forked process exits: freeing it can deadlock with gloo's threads


def orch(workload: Workload, batch_size: int, seconds: float, folder: Path, *, ordinary: bool = False) -> None:
    """Train with orch's explicit loop or, with `ordinary`, with a loop like that of :func:`plain`."""
    import orch_core

    run = orch_core.init()
    model = workload.model().to(run.device)
    data = workload.data()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    run.prepare(model, optimizer)
    steps = timed(workload, seconds, folder)

    def trip_by_trip() -> None:
        for batch in run.loader(data, batch_size, shuffle=True):
            loss = workload.loss(model, batch)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if steps.ended():
                run.stop()

    def shard_by_shard() -> None:
        for batch in run.batches(data, batch_size):
            for shard in batch:
                loss = workload.loss(model, shard)
                loss.backward()
                run.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()
            if steps.ended():
                run.stop()

    for _ in run.epochs(1_000_000):
        trip_by_trip() if ordinary else shard_by_shard()
    held = (value for state in optimizer.state.values() for value in state.values())
    steps.write(folder, optimizer_bytes=sum(value.nbytes for value in held))


def device(rank: int = 0) -> torch.device:
    """Select and return the accelerator for `rank`, or the CPU if there is none, like `run.device`."""
    if not torch.accelerator.is_available():
        return torch.device("cpu")
    torch.accelerator.set_device_index(rank % torch.accelerator.device_count())
    kind = torch.accelerator.current_accelerator()
    assert kind is not None
    return torch.device(kind.type, torch.accelerator.current_device_index())


def on(there: torch.device, batch: Any) -> Any:
    if there.type == "cpu":
        return batch
    if isinstance(batch, dict):
        return {name: tensor.to(there) for name, tensor in batch.items()}
    return batch.to(there) if isinstance(batch, Tensor) else [tensor.to(there) for tensor in batch]


# ---------------------------------------------------------------- how they are timed


def timed(
    workload: Workload, seconds: float, folder: Path, agree: Callable[[int], int] = lambda steps: steps
) -> Steps | Turns:
    if (folder / "gate").exists():
        return Turns(folder, workload.warm_steps)
    return Steps(workload.warm_steps, seconds, agree)


class Steps:
    """A recorder of step end times, which sets the number of steps after the warm-up.

    `agree` turns this process's estimate of that number into the one that all processes use.
    """

    def __init__(self, warm_steps: int, seconds: float, agree: Callable[[int], int]) -> None:
        self._warm_steps = warm_steps
        self._seconds = seconds
        self._agree = agree
        self._times = [time.monotonic()]
        self._last = sys.maxsize

    @property
    def over(self) -> bool:
        return len(self._times) > self._last

    def ended(self) -> bool:
        """Record the end of a step, and return whether it was the last."""
        self._times.append(time.monotonic())
        if len(self._times) == self._warm_steps + 1:
            usual = sorted(after - before for before, after in zip(self._times, self._times[1:], strict=False))
            more = self._seconds / usual[len(usual) // 2]
            self._last = self._warm_steps + self._agree(max(3, int(more)))
        return self.over

    def write(self, folder: Path, **more: int) -> None:
        told = {"ended": self._times[self._warm_steps :], "peak_kib": peak_kib(), **more}
        (folder / f"{os.getpid()}.json").write_text(json.dumps(told))


class Turns:
    """A step recorder like :class:`Steps` that runs only in turns granted by the gate, except for the warm-up."""

    def __init__(self, folder: Path, warm_steps: int) -> None:
        self._left = warm_steps
        self._times = [time.monotonic()]
        self._checks_s = 0.0
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(str(folder / "gate"))
        self._line = self._socket.makefile("rw")

    @property
    def over(self) -> bool:
        return not self._left

    def ended(self) -> bool:
        """Record the end of a step, and return whether it was the last.

        After a turn, report it and wait for the next.
        """
        if self._left:
            self._times.append(time.monotonic())
            self._left -= 1
            if not self._left:
                checks_s = checking_s() - self._checks_s
                self._checks_s = checking_s()
                work = {"checks_s": checks_s, "steps_s": self._times[-1] - self._times[0]}
                print(json.dumps([self._times[1:], peak_kib(), work]), file=self._line, flush=True)  # one step is cold
                left = int(self._line.readline() or 0)
                now = time.monotonic()
                self._left = left
                self._times = [now]
        return self.over

    def write(self, folder: Path, **more: int) -> None:
        """Close the connection. The gate has already received all results."""
        self._line.close()
        self._socket.close()


def checking_s() -> float:
    """Return the time that orch's guard and comparisons of states have taken in this process; 0 without orch."""
    run = getattr(sys.modules.get("orch_runtime.worker.script_api.run"), "_run", None)
    return 0.0 if run is None else float(run._session.steps.guard.spent_s + run._session.steps.comparing_s)


def peak_kib() -> int:
    """Return this process's peak resident memory in KiB."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(status["VmHWM"].split()[0])


def from_first_rank(steps: int) -> int:
    told = torch.tensor(steps)
    torch.distributed.broadcast(told, src=0)
    return int(told)


def by_batches(data: Dataset[Any], batch_size: int, sampler: Sampler[int]) -> DataLoader[Any]:
    """Return a DataLoader that indexes by whole batches, which is the fastest way to read a TensorDataset."""
    return DataLoader(data, batch_size=None, sampler=BatchSampler(sampler, batch_size, drop_last=True))


# ---------------------------------------------------------------- what is trained


@dataclass(frozen=True, slots=True)
class Workload:
    model: Callable[[], nn.Module]
    data: Callable[[], Dataset[Any]]
    loss: Callable[[nn.Module, Any], Tensor]
    warm_steps: int


def mlp(width: int) -> nn.Module:
    hidden = [layer for _ in range(4) for layer in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), *hidden, nn.Linear(width, 10))


def noise() -> TensorDataset:
    generator = torch.Generator().manual_seed(SEED)
    samples = torch.randn(SAMPLES, 64, generator=generator)
    return TensorDataset(samples, torch.randint(0, 10, (SAMPLES,), generator=generator))


def classify(model: nn.Module, batch: Any) -> Tensor:
    samples, labels = batch
    return F.cross_entropy(model(samples), labels)


def digits() -> TensorDataset:
    """Return the digits example's training set, repeated to SAMPLES images."""
    train, _ = example("digits")["data"](SEED)
    again = torch.arange(SAMPLES) % len(train)
    return TensorDataset(*train[again])


def gpt() -> nn.Module:
    names = example("bytegpt")
    model: nn.Module = names["GPT"](*names["SIZES"]["nano"], dropout=0.1)
    return model


def text() -> Dataset[Any]:
    train: Dataset[Any] = example("bytegpt")["corpus"](2_000_000, 64, SEED)[0]
    return train


def predict(model: nn.Module, window: Tensor) -> Tensor:
    return F.cross_entropy(model(window[:, :-1]).flatten(0, 1), window[:, 1:].flatten())


class Residual(nn.Module):
    """The basic block of a ResNet (He et al., "Deep Residual Learning for Image Recognition", 2015)."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.main = nn.Sequential(normed(inputs, outputs, 3, stride), nn.ReLU(), normed(outputs, outputs, 3))
        self.shortcut = nn.Identity() if stride == 1 else normed(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.main(x) + self.shortcut(x))


def normed(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs))


def resnet18() -> nn.Module:
    blocks = (Residual(*pair) for pair in pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512)))
    stem = (normed(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1))
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 1000))


def narrow(layers: int) -> nn.Module:
    """Return a network whose steps are all overhead, like short steps on a GPU: BatchNorm layers of 4 channels."""
    return nn.Sequential(
        *(one for _ in range(layers) for one in (*normed(4, 4, 1).children(), nn.ReLU())), nn.Flatten()
    )


def images(samples: int, channels: int, side: int) -> TensorDataset:
    generator = torch.Generator().manual_seed(SEED)
    pixels = torch.randn(samples, channels, side, side, generator=generator)
    return TensorDataset(pixels, torch.randint(0, 10, (samples,), generator=generator))


def llama(layers: int, width: int) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "num_attention_heads": 4, "vocab_size": VOCABULARY}
    model: nn.Module = LlamaForCausalLM(LlamaConfig(num_hidden_layers=layers, use_cache=False, **sizes))
    return model


def tokens(length: int) -> TensorDataset:
    return TensorDataset(torch.randint(VOCABULARY, (SAMPLES, length), generator=torch.Generator().manual_seed(SEED)))


def next_token(model: nn.Module, batch: Any) -> Tensor:
    loss: Tensor = model(input_ids=batch[0], labels=batch[0]).loss
    return loss


def token_table(length: int) -> Dataset[Any]:
    """Return a Hugging Face data set as a tokenizer leaves it, in the format "torch"."""
    import datasets

    ids = tokens(length).tensors[0].numpy()
    table: Dataset[Any] = datasets.Dataset.from_dict({"input_ids": ids, "labels": ids}).with_format("torch")
    return table


def own_loss(model: nn.Module, batch: Any) -> Tensor:
    loss: Tensor = model(**batch).loss
    return loss


def example(name: str) -> dict[str, Any]:
    return runpy.run_path(str(EXAMPLES / name / "train.py"))


WORKLOADS = {
    "mlp-4k": Workload(lambda: mlp(24), noise, classify, warm_steps=100),
    "mlp-100k": Workload(lambda: mlp(148), noise, classify, warm_steps=100),
    "mlp-1m": Workload(lambda: mlp(490), noise, classify, warm_steps=20),
    "mlp-25m": Workload(lambda: mlp(2490), noise, classify, warm_steps=4),
    "digits": Workload(lambda: example("digits")["Net"](), digits, classify, warm_steps=10),
    "bytegpt": Workload(gpt, text, predict, warm_steps=5),
    "resnet18": Workload(resnet18, lambda: images(960, 3, 64), classify, warm_steps=13),
    "llama-bf16": Workload(lambda: llama(4, 256).bfloat16(), lambda: tokens(8), next_token, warm_steps=13),
    "llama-bf16-32": Workload(lambda: llama(4, 256).bfloat16(), lambda: tokens(32), next_token, warm_steps=13),
    "llama-datasets": Workload(lambda: llama(4, 256), lambda: token_table(64), own_loss, warm_steps=13),
    "batchnorm-3": Workload(lambda: narrow(3), lambda: images(SAMPLES, 4, 2), classify, warm_steps=110),
    "batchnorm-53": Workload(lambda: narrow(53), lambda: images(SAMPLES, 4, 2), classify, warm_steps=20),
}


def main() -> None:
    loop, name, batch_size, seconds, folder = sys.argv[1:]
    given = WORKLOADS[name], int(batch_size), float(seconds), Path(folder)
    match loop:
        case "plain":
            plain(*given)
        case "whole":
            plain(*given, whole=True)
        case "ddp":
            ddp(*given)
        case "ddp-passes":
            ddp(*given, passes=int(os.environ["PASSES"]))
        case "limit":
            ddp(*given, syncs=False)
        case _:
            orch(*given, ordinary=loop == "orch-loader")


if __name__ == "__main__":
    main()
