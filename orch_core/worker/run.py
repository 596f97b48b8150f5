"""``orch.init()`` and what it returns: everything that a training script touches (docs/training-api.md)."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, TypeVar

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_core.worker.loops.evaluation import Evaluation
from orch_core.worker.loops.iterables import Batches, Epochs
from orch_core.worker.loops.training_loader import TrainingLoader
from orch_core.worker.session import Session
from orch_core.worker.settings import read_setting
from orch_core.worker.state.carried import Carried
from orch_core.worker.streams.mixing import mixed
from orch_core.worker.streams.shuffling import shuffled

__all__ = ["Run", "attach", "init", "mixed", "shuffled"]

Item = TypeVar("Item")
T = TypeVar("T")

_run: "Run | None" = None


def init() -> "Run":
    """Begin: seeds torch, numpy and random. A second call returns the same run.

    In a worker of a job this attaches to what ``orch run`` has started; in plain Python it is a job of one.
    """
    run = current()
    run._session.begin()
    return run


def current() -> "Run":
    """Return this process's run without starting it. Under plain Python, create it on the first call."""
    global _run
    if _run is None:
        _run = Run(Session.alone(read_setting()))
    return _run


def attach(session: Session) -> None:
    """Have :func:`init` return a run of this session. For the process entry of a worker."""
    global _run
    _run = Run(session)


class Run:
    """One training run, as its script sees it."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def name(self) -> str:
        """The job's. Equal on all workers, and so fit for the name of a folder."""
        return str(self._session.setting.spec.name)

    @property
    def started_at(self) -> datetime:
        """When the job started, in UTC. Equal on all workers."""
        return datetime.fromtimestamp(self._session.setting.started_at, UTC)

    @property
    def device(self) -> torch.device:
        """The accelerator that this worker uses, else the CPU."""
        return self._session.device

    @property
    def seed(self) -> int:
        """The job's."""
        return self._session.seed

    @property
    def shards(self) -> int:
        """The number of parts into which each batch is cut."""
        return self._session.steps.cursor.shards

    @property
    def generator(self) -> torch.Generator:
        """A generator for the script's own use, seeded like all others before each pass and each outer body."""
        return self._session.generator

    @property
    def step(self) -> int:
        """The step whose batch is being worked on; between batches the number of steps done."""
        return self._session.step

    @property
    def epoch(self) -> int:
        return self._session.loops.epoch

    @property
    def is_main(self) -> bool:
        """True on one worker, from its start to its end. If it dies, nobody is main until its next life has joined."""
        return self._session.is_main

    def prepare(self, *objects: Any) -> None:
        """Name the objects that are restored after a failure: models, optimizers, schedulers, a GradScaler, anything
        with state_dict and load_state_dict."""
        self._session.prepare(*objects)

    def keep(self, *variables: str, **objects: Any) -> None:
        """The same for your own objects: saved and restored as a whole between two steps, without pickle.

        `variables`: names of numbers and the like in the function that loops over :meth:`loader`.
        """
        self._session.keep(variables, objects)

    def carry(self, *variables: str, **values: Any) -> Carried:
        """Name what a pass hands to the next pass of the same shard, and give what the first one gets::

            carried = run.carry(hidden=None)

        In the inner loop `carried.hidden` is the present shard's. `variables`: the same for variables of the function
        that loops over :meth:`loader`, which stay variables there.
        """
        return self._session.carry(variables, values)

    def epochs(
        self, count: int | None = None, *, steps: int | None = None, start: int = 0, samples_read: int = 0
    ) -> Epochs:
        """Loop over it once: from the job's present epoch to `count` - 1, or as many as `steps` steps need.

        `start`, `samples_read`: the epoch, and how many of its samples to leave out, with which a new job begins. For
        what was trained before in another way: a job that is resumed knows where it stands.
        """
        if self._session.setting.spec.per_worker_batches:
            raise ConfigurationError(
                "--per-worker-batches is for scripts with the Trainer, Accelerate or Lightning: leave it out, and give "
                "run.loader() or run.batches() the global batch size"
            )
        return self._session.loops.make_epochs(count, steps, start, samples_read)

    def loader(
        self,
        dataset: Any,
        batch_size: int | None = None,
        shuffle: bool | None = None,
        sampler: Any = None,
        batch_sampler: Any = None,
        num_workers: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        pin_memory: bool = False,
        drop_last: bool = False,
        timeout: float = 0,
        worker_init_fn: Callable[[int], None] | None = None,
        multiprocessing_context: Any = None,
        generator: torch.Generator | None = None,
        *,
        prefetch_factor: int | None = None,
        persistent_workers: bool = False,
    ) -> TrainingLoader:
        """In place of a DataLoader, with its arguments in its order, or with the DataLoader itself::

            for x, y in run.loader(dataset, batch_size=64, shuffle=True):
                optimizer.zero_grad()
                loss = F.cross_entropy(model(x), y)
                loss.backward()
                optimizer.step()

        `batch_size` is the global one: all workers share each batch. orch seeds each sample and decides what is loaded
        ahead, so `timeout`, `multiprocessing_context`, `generator` and `prefetch_factor` change nothing.
        """
        options = {
            "batch_size": batch_size,
            "shuffle": shuffle,
            "sampler": sampler,
            "batch_sampler": batch_sampler,
            "num_workers": num_workers,
            "collate_fn": collate_fn,
            "pin_memory": pin_memory,
            "drop_last": drop_last,
            "worker_init_fn": worker_init_fn,
            "persistent_workers": persistent_workers,
        }
        return TrainingLoader(self._session.loops, dataset, {name: value for name, value in options.items() if value})

    def batches(
        self,
        dataset: Any,
        batch_size: int = 1,
        *,
        shuffle: bool | None = None,
        sampler: Any = None,
        batch_sampler: Any = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
        pin_memory: bool = False,
        drop_last: bool = False,
        persistent_workers: bool = False,
        worker_init_fn: Callable[[int], None] | None = None,
    ) -> Batches:
        """A data set's batches, as a DataLoader makes them. `batch_size` is the global one: all workers share it.

        A map-style data set is shuffled unless `shuffle` is False.
        """
        return self._session.loops.make_batches(
            dataset,
            batch_size,
            shuffle=shuffle,
            sampler=sampler,
            batch_sampler=batch_sampler,
            collate_fn=collate_fn,
            num_workers=num_workers,
            pin_memory=pin_memory,
            drop_last=drop_last,
            persistent_workers=persistent_workers,
            worker_init_fn=worker_init_fn,
        )

    def evaluate(
        self,
        dataset: Any,
        batch_size: int = 1,
        *,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
        pin_memory: bool = False,
    ) -> Evaluation:
        """A data set in its order, shared by all workers: ``for x, y in run.evaluate(dataset, 256)``. What the loop
        gives to :meth:`log` is in its `means` afterwards, over all samples, on every worker."""
        return self._session.loops.make_evaluation(
            dataset, batch_size, collate_fn=collate_fn, num_workers=num_workers, pin_memory=pin_memory
        )

    @property
    def means(self) -> Mapping[str, float]:
        """Of what the present epoch's passes have logged so far, over their samples; the same bits on every worker."""
        return self._session.steps.epoch.totals.means

    def log(self, **values: Any) -> None:
        """In a pass: one number per name, averaged over the shards that log it (the last call of a name counts).

        In the outer body: a value that is the same on every member, such as a learning rate.
        """
        self._session.loops.log(values)

    def sum(self, value: Any) -> float:
        """In the outer body and between the loops over batches: the sum of one number over all workers, equal on each.

        What a worker has counted is lost if it dies; what :meth:`log` has averaged is not.
        """
        return self._session.loops.sum(value)

    def gather(self, value: Any) -> list[Any]:
        """In the outer body and between the loops over batches: what each worker gives, in an order that is the same on
        all of them. ``run.gather(value)[0]`` is one worker's value on all.

        `value`: numbers, strings, tensors, and lists and dicts of them. Tensors arrive on the CPU.
        """
        return self._session.gathering.gather(value)

    def map(self, act: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
        """At the same places: ``[act(item) for item in items]``, with the calls shared among the workers. All of them
        get the whole list, as :meth:`gather` hands it on. What a worker has not returned when it dies is done again.
        """
        return self._session.gathering.map(act, items)

    def once(self, act: Callable[[], T]) -> T | None:
        """At the same places: one worker calls `act`, such as a function that writes a folder. The others wait for it,
        and all get what it has returned. If that worker dies meanwhile, another one calls it.
        """
        return self._session.gathering.once(act)

    def weigh(self, count: Any) -> None:
        """In a pass: its weight in the mean, for gradients and logged values. By default its number of samples.

        Give the number of tokens if the loss is a mean over tokens, and 1 if gradients should be the mean over the
        shards.
        """
        self._session.loops.weigh(count)

    def stop(self) -> None:
        """End training with the present step, or with the next one if another worker has begun that already."""
        self._session.stop()

    def save(self, path: Any, obj: Any) -> None:
        """``torch.save``, atomic, and written by one of the members that call it."""
        self._session.save(path, obj)
