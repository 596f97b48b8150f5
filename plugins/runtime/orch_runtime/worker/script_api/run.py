"""The training API: ``orch.init()`` and the :class:`Run` that it returns. See docs/reference/training-api.md."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.failures import refusals
from orch_runtime.worker.internals.notebook_cells import CellCall
from orch_runtime.worker.loops.batch_loop import Batches
from orch_runtime.worker.loops.epoch_loop import Epochs
from orch_runtime.worker.loops.evaluation_loop import Evaluation
from orch_runtime.worker.loops.micro_batch_loop import Steps
from orch_runtime.worker.loops.training_loader import TrainingLoader
from orch_runtime.worker.process.settings import read_settings
from orch_runtime.worker.script_api.adapter_session import AdapterSession
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.state.carried_values import Carried

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


LOG_FORM = 'run.log() takes keywords or a dictionary of names: write run.log(loss=loss) or run.log({"loss": loss})'
LOG_STEP = "run.log() takes no step, because orch records each value at the current one: write run.log(values)"

_run: Run | None = None
_first_init: CellCall | None = None


def init(seed: int | None = None) -> Run:
    """Seed the random generators, and return the training run of this process.

    Call this before you build the model: it seeds torch, NumPy and random, except those that the script has seeded. The
    order of the samples and the random numbers of training depend on both the script's seed and ``--seed``.

    Under ``orch run`` the process is one of the job's workers. Under plain ``python`` it is a job with a single worker.
    Later calls return the same run and do not seed again without `seed`, except that a notebook's cell gets a new run
    when it is run again.

    Args:
        seed: The script's own seed, for torch, NumPy and random.

    Returns:
        The one :class:`Run` of this process.

    Raises:
        ConfigurationError: `seed` or an ``ORCH_*`` environment variable has an invalid value.
    """
    global _run, _first_init
    if seed is not None and not (hasattr(seed, "__index__") and 0 <= seed < 2**63):
        raise ConfigurationError(f"orch.init(seed={seed!r}): give a whole number from 0 to 2**63 - 1")
    session = current()._session
    call = CellCall.of(sys._getframe(1))
    is_idle = session.setting.alone and not session.loops.position.in_epochs
    if is_idle and _first_init is not None and call.repeats(_first_init, has_trained=session.steps.started):
        session.close()
        _run = _first_init = None
    run = current()
    _first_init = _first_init or call
    refusals.note_init()
    run._session.begin(seed=None if seed is None else int(seed))
    return run


def current() -> Run:
    """Return this process's :class:`Run` object, without the initialization that ``orch.init()`` performs.

    If the script was started without `orch run`, the first call creates the object.
    """
    global _run
    if _run is None:
        _run = Run(Session.alone(read_settings()))
    return _run


def adapter_session(run: Run | None = None) -> AdapterSession:
    """Return the object through which framework adapters, such as the Lightning plugin, control this worker.

    The object belongs to `run`, which defaults to the :class:`Run` of this process.
    """
    return (current() if run is None else run)._adapter_session


def attach(session: Session) -> None:
    """Create the :class:`Run` object that ``orch.init()`` will return. A worker calls this before it starts the script.

    `session` holds the worker's internal components, to which that object delegates its calls.
    """
    global _run
    _run = Run(session)


class Run:
    """A training script's interface to its job. Get the object from :func:`init`.

    Each global batch is split into *shards* (micro-batches), which the workers divide among themselves. A *pass* is the
    forward and backward computation of one shard, and may be repeated after a failure. The *post-backward code* is the
    rest of the loop's body, such as ``optimizer.step()``, and runs once per step on every worker. For the rules that a
    training loop must follow, see docs/reference/training-api.md.

    Example::

        import torch
        import torch.nn.functional as F
        import orch_core as orch

        run = orch.init()
        inputs = torch.randn(256, 20)
        dataset = torch.utils.data.TensorDataset(inputs, (inputs.sum(1) > 0).long())
        model = torch.nn.Linear(20, 2).to(run.device)
        optimizer = torch.optim.AdamW(model.parameters())
        run.prepare(model, optimizer)

        for epoch in run.epochs(2):
            for x, y in run.loader(dataset, batch_size=64, shuffle=True):
                optimizer.zero_grad()
                loss = F.cross_entropy(model(x), y)
                loss.backward()
                optimizer.step()
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._adapter_session = AdapterSession(session)

    @property
    def name(self) -> str:
        """The job's name. It is equal on all workers, so it can be used to name an output folder."""
        return str(self._session.setting.spec.name)

    @property
    def started_at(self) -> datetime:
        """The time at which the job started, in UTC. It is equal on all workers."""
        return datetime.fromtimestamp(self._session.setting.started_at, UTC)

    @property
    def device(self) -> torch.device:
        """The accelerator that this worker uses, or the CPU if the worker has no accelerator."""
        return self._session.claimed_device

    @property
    def seed(self) -> int:
        """The seed given to ``orch.init``, or else the job's ``--seed``."""
        return self._session.seed.declared

    @property
    def shards(self) -> int:
        """The number of shards (micro-batches) into which each global batch is currently split."""
        return self._session.steps.cursor.shards

    @property
    def generator(self) -> torch.Generator:
        """A CPU random generator for the script's use, whose numbers do not depend on which worker draws them.

        orch reseeds it, like the global generators, before each pass and again after the last pass of each step.
        """
        return self._session.generator

    @property
    def step(self) -> int:
        """The number of the current step, counted from 0. Between batches it equals the number of completed steps.

        Before the training loop begins, it is the step that the job has already reached. So it can be above 0 in a
        resumed job, or in a worker that joins a running job.
        """
        return self._session.step

    @property
    def step_is_skipped(self) -> bool:
        """Whether the current step's weight update is skipped. Read this after the step's backward passes.

        A step is skipped if ``--skip-steps`` lists it, or if the check for problems such as NaN rejects it (see
        docs/reference/guard.md). The optimizers given to :meth:`prepare` then do nothing. Use this flag to skip your
        own updates too, such as a moving average of the weights.
        """
        steps = self._session.steps
        return steps.started and steps.guard.is_skipped

    @property
    def epoch(self) -> int:
        """The number of the current epoch, counted from 0."""
        return self._session.loops.position.epoch

    @property
    def is_main(self) -> bool:
        """Whether this is the main worker (`w0`), which should write logs and print messages.

        The value never changes while the process lives. If the script does more than print under this test, training
        waits for a dead main worker's replacement. With ``--procs-per-worker`` it is true in only one process of that
        worker.
        """
        self._session.note_is_main_read()
        return self._session.is_main and not self._session.is_in_trial

    def mesh(self, tp: int = 1) -> DeviceMesh:
        """Return this worker's processes as a device mesh, over which PyTorch can shard a model.

        The worker's processes (``--procs-per-worker``) become the world of ``torch.distributed``. With one process, as
        under plain Python, the mesh has one device. See docs/reference/sharded-models.md::

            mesh = run.mesh()
            for block in model.blocks:
                fully_shard(block, mesh=mesh["dp"])
            fully_shard(model, mesh=mesh["dp"])

        Args:
            tp: The number of processes that split a layer between them (tensor parallelism).

        Returns:
            A mesh with the dimensions "dp", for ``fully_shard``, and "tp", for ``parallelize_module``.

        Raises:
            ConfigurationError: `tp` does not divide the number of processes, or differs from an earlier call's.
        """
        mesh = self._session.mesh.device_mesh(self.device, tp)
        if self._session.guard is not None:
            self._session.guard.check_mesh(mesh)
        return mesh

    def prepare(self, *objects: Any) -> None:
        """Register the models that the workers train together, and their optimizers. Call this before the loops.

        The objects are not wrapped: keep using them directly. orch finds the rest of the script's state itself.

        Args:
            *objects: Models, bare parameters, optimizers, schedulers, a GradScaler, or anything else with `state_dict`
                and `load_state_dict`.

        Raises:
            ConfigurationError: The state of an object cannot be read and restored.
            LoopError: The loop over :meth:`epochs` has already begun.
        """
        self._session.prepare(*objects)

    def keep(self, *variables: str, **objects: Any) -> None:
        """Register state by name, so that checkpoints still fit after you have renamed or moved its variable.

        Scripts rarely need this, because orch finds what training changes. Call it before the loops::

            run.keep(history=history)

        Args:
            *variables: Names of variables that a checkpoint of an earlier release holds under these names.
            **objects: Dicts, lists, tensors or objects with attributes, each under a name of your choice. Change them
                only after a step's backward passes or between epochs.

        Raises:
            ConfigurationError: A name is invalid or already stands for another object, or an object cannot be saved.
            LoopError: The loop over :meth:`epochs` has already begun.
        """
        self._session.keep(variables, objects)

    def carry(self, *variables: str, **values: Any) -> Carried:
        """Register values that each pass hands to the next pass of the same shard, such as an RNN's hidden state.

        Call this before the loops. The values follow their shard to whichever worker computes it::

            run.carry("hidden")               # for a loop over run.loader()
            carried = run.carry(hidden=None)  # for a loop over run.batches()

        Args:
            *variables: Names of variables in the function that loops over :meth:`loader`. The script keeps using them
                as ordinary variables.
            **values: Names of carried values, each with the value that a shard's first pass gets.

        Returns:
            An object with one attribute per name. In a pass, ``carried.hidden`` is the value of the current shard.

        Raises:
            ConfigurationError: A name is invalid.
            LoopError: The loop over :meth:`epochs` has already begun.
        """
        return self._session.carry(variables, values)

    def epochs(
        self,
        count: int | None = None,
        *,
        steps: int | None = None,
        start: int = 0,
        samples_read: int = 0,
        loss_per_shard: bool = False,
    ) -> Epochs:
        """Return the epoch numbers for the script's outer loop, starting at the job's current epoch.

        A job has one such loop. Give either `count` or `steps`.

        Args:
            count: The total number of epochs. The last epoch is ``count - 1``.
            steps: The total number of steps. The loop runs as many epochs as these steps need.
            start: The epoch at which a new job begins, for continuing training that was done without orch. A resumed
                job takes its position from the checkpoint instead.
            samples_read: How many samples of the epoch `start` a new job skips.
            loss_per_shard: Whether the loss is meant to see only one shard, as under DistributedDataParallel. orch
                then averages the shards' gradients, and does not compare them with that of the whole batch.

        Returns:
            An iterable of epoch numbers, to be looped over once.

        Raises:
            ConfigurationError: Both or neither of `count` and `steps` are given, an argument is not a non-negative
                integer, or the job was started with ``--per-worker-batches``.
            LoopError: The method has been called before.
        """
        epochs = self._session.loops.make_epochs(count, steps, start, samples_read)
        self._session.check_own_loop(is_per_shard=bool(loss_per_shard))
        return epochs

    def steps(self, count: int, *, micro_batches: int) -> Steps:
        """Return the steps of a script that reads its own data, and adds up the gradients of several micro-batches.

        This loop takes the place of :meth:`epochs`. The workers divide each step's micro-batches among themselves, and
        exchange their gradients once. `.grad` then holds the sum over all micro-batches, as in a single process::

            for step in run.steps(1000, micro_batches=16):
                for index in step:
                    x, y = get_batch(index)
                    loss = F.cross_entropy(model(x), y)
                    (loss / 16).backward()
                    run.log(loss=loss)
                optimizer.step()
                optimizer.zero_grad()

        Args:
            count: The total number of steps.
            micro_batches: The number of micro-batches in a step, over all workers.

        Returns:
            An iterable of the remaining steps. A loop over a step yields the indices of this worker's micro-batches.
            They count the micro-batches of the whole training from 0, and each has its own seed. A step also has the
            attributes `number`, `is_last` and `means` (the means of its logged values).

        Raises:
            ConfigurationError: An argument is not a positive integer, or the job was started with
                ``--per-worker-batches`` or ``--procs-per-worker``.
            LoopError: This method or :meth:`epochs` has been called before.
        """
        steps = self._session.loops.make_steps(count, micro_batches)
        self._session.check_own_loop()
        return steps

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
        """Return a replacement for a DataLoader that yields this worker's part of each batch, on :attr:`device`.

        In a loop over the loader, ``loss.backward()`` leaves the mean gradient of the whole batch in `.grad`. If a
        worker has to compute several shards, orch reruns the code before ``loss.backward()``. Before and after the
        loop over :meth:`epochs`, and under ``torch.no_grad()``, every worker gets all samples. The arguments are those
        of a DataLoader, in the same order::

            for x, y in run.loader(dataset, batch_size=64, shuffle=True):
                optimizer.zero_grad()
                loss = F.cross_entropy(model(x), y)
                loss.backward()
                optimizer.step()

        Args:
            dataset: A map-style or iterable data set, or a DataLoader, whose data set and arguments are then used.
            batch_size: The global batch size, over all workers. The default is 1; an iterable data set has no default.
            shuffle: Whether to read a map-style data set in a new random order in each epoch. The default is False.
            sampler: As for a DataLoader, but seeded anew in each epoch. It must not be a DistributedSampler.
            batch_sampler: Like `sampler`, but yields whole global batches.
            num_workers: The number of data-loading processes of each worker. With 0, the worker loads the data itself.
            collate_fn: Combines the samples of one shard.
            pin_memory: Whether to pin the samples' memory before they are moved to a GPU.
            drop_last: Whether to skip an epoch's last batch if it is incomplete.
            timeout: Ignored.
            worker_init_fn: Called in each data-loading process with that process's number.
            multiprocessing_context: Ignored: data-loading processes are always forked.
            generator: Its seed changes the order and the samples' random numbers. orch does not draw from it.
            prefetch_factor: Ignored: orch decides what is loaded ahead.
            persistent_workers: Whether to keep the data-loading processes between epochs.

        Returns:
            An iterable that can be looped over in every epoch. For a map-style data set, its `len` is the number of
            batches in an epoch. Its attribute `means` has the means of the values logged for the latest batch, and
            `is_last` is true during the last batch of the loop.

        Raises:
            ConfigurationError: An argument is invalid.
            LoopError: `dataset` is not a data set, or a sampler is a DistributedSampler.
        """
        options = {
            "batch_size": batch_size,
            "shuffle": shuffle,
            "num_workers": num_workers,
            "pin_memory": pin_memory,
            "drop_last": drop_last,
            "persistent_workers": persistent_workers,
        }
        objects = {  # these may be empty, or have no truth value
            "sampler": sampler,
            "batch_sampler": batch_sampler,
            "collate_fn": collate_fn,
            "worker_init_fn": worker_init_fn,
            "generator": generator,
        }
        given: dict[str, Any] = {name: value for name, value in options.items() if value}
        given |= {name: value for name, value in objects.items() if value is not None}
        return TrainingLoader(self._session.loops, dataset, given)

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
        """Return a data set's global batches, for a script that loops over the shards of each batch explicitly.

        Use this instead of :meth:`loader` if a batch needs several backward passes. Each loop over a batch is one step,
        and leaves the mean gradient of the whole batch in `.grad`::

            for batch in run.batches(dataset, batch_size=64):
                for x, y in batch:
                    F.cross_entropy(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()

        Args:
            dataset: A map-style or iterable data set, but not a DataLoader.
            batch_size: The global batch size, over all workers.
            shuffle: Whether to shuffle. Unlike with a DataLoader, a map-style data set is shuffled unless this is
                False.
            sampler: As for a DataLoader, but seeded anew in each epoch. It must not be a DistributedSampler.
            batch_sampler: Like `sampler`, but yields whole global batches.
            collate_fn: Combines the samples of one shard.
            num_workers: The number of data-loading processes of each worker. With 0, the worker loads the data itself.
            pin_memory: Whether to pin the samples' memory before they are moved to a GPU.
            drop_last: Whether to skip an epoch's last batch if it is incomplete.
            persistent_workers: Whether to keep the data-loading processes between epochs.
            worker_init_fn: Called in each data-loading process with that process's number.

        Returns:
            An iterable of batches. A loop over a batch yields this worker's shards, collated and on :attr:`device`.
            A batch also has the attributes `size` (its number of samples), `number` (its index in the loop), `is_last`,
            `part` (the range of the current shard's samples) and `means` (the means of its logged values).

        Raises:
            ConfigurationError: An argument is invalid.
            LoopError: `dataset` is not a data set, or a sampler is a DistributedSampler.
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
        """Return an evaluation that divides the batches of a data set among the workers, without shuffling.

        Loop over it on all workers, either after a step's backward passes or between the loops over batches, and do not
        leave the loop early. Outside of :meth:`epochs` every worker evaluates the whole data set::

            held_out = run.evaluate(test_set, batch_size=256)
            with torch.no_grad():
                for x, y in held_out:
                    run.log(accuracy=(model(x).argmax(1) == y).float().mean())
            print(held_out.means["accuracy"])

        Args:
            dataset: The data set to evaluate on.
            batch_size: The number of samples that a worker gets at a time. With ``--procs-per-worker``, each of the
                worker's processes gets at most this many.
            collate_fn: As for :meth:`loader`.
            num_workers: As for :meth:`loader`.
            pin_memory: As for :meth:`loader`.

        Returns:
            An iterable of this worker's batches. After the loop its `means` has, on every worker, the mean over all
            samples of each value given to :meth:`log`.
        """
        return self._session.loops.make_evaluation(
            dataset, batch_size, collate_fn=collate_fn, num_workers=num_workers, pin_memory=pin_memory
        )

    @property
    def means(self) -> Mapping[str, float]:
        """The mean of each value that the passes of the current epoch have logged so far, by name.

        The means are over all samples of all workers, and are bit-identical on every worker.
        """
        return self._session.steps.epoch.totals.means

    def log(self, mapping: Mapping[str, Any] | None = None, /, *others: Any, **values: Any) -> None:
        """Record named numbers, such as ``run.log(loss=loss)`` or ``run.log({"val/loss": loss})``.

        In a pass, the shards' values are merged into the batch's, which appears in :attr:`means`. If a pass logs a
        name twice, the last value counts. Anywhere else, including after training, orch records one worker's value, and
        warns if the workers' values differ.

        Args:
            mapping: A dictionary of values, for names that cannot be keywords.
            *others: Not allowed. orch records each value at the current step, so no step can be given.
            **values: Numbers, or tensors with one element.

        Raises:
            ConfigurationError: The arguments have another form, such as ``run.log(values, step=step)``.
            LoopError: The method is called after :meth:`batches` has yielded a batch, but before the script has
                begun to loop over that batch's shards.
        """
        if mapping is None and not others:
            self._session.loops.log(values)
            return
        if not isinstance(mapping, Mapping) or not all(isinstance(name, str) for name in mapping):
            raise ConfigurationError(LOG_FORM)
        if others or "step" in values:
            raise ConfigurationError(LOG_STEP)
        self._session.loops.log({**mapping, **values})

    def sum(self, value: Any) -> float:
        """Return the sum of one number over all workers. The result is equal on all of them.

        Call this on all workers, either after a step's backward passes or between the loops over batches. A running
        total over samples needs no sum, and counts once, because it covers the whole batches on every worker. With
        ``--procs-per-worker``, a worker contributes one number for each position along the "dp" dimension of
        :meth:`mesh`.

        Args:
            value: This worker's number.

        Returns:
            The sum, or NaN after :meth:`stop`, when the workers no longer wait for each other.

        Raises:
            LoopError: The method is called in a pass, before the first step, or outside of the loop over
                :meth:`epochs`.
        """
        return self._session.loops.sum(value, sys._getframe(1))

    def gather(self, value: Any) -> list[Any]:
        """Collect one value from each worker and return all of them to every worker.

        Call this on all workers, either after a step's backward passes or between the loops over batches. With
        ``--procs-per-worker``, a worker contributes one value for each position along the "dp" dimension of
        :meth:`mesh`.

        Args:
            value: A number, string or tensor, or a list or dict of these. Tensors arrive on the CPU.

        Returns:
            The values, in the same order on all workers, so ``run.gather(value)[0]`` is a broadcast. The value of a
            worker that has died is missing. Once :meth:`stop` has ended training, the list has only this worker's
            value.

        Raises:
            LoopError: The method is called in a pass, before the first step, or outside of the loop over
                :meth:`epochs`.
        """
        return self._session.gathering.gather(value, sys._getframe(1))

    def map[Item, T](self, act: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
        """Compute ``[act(item) for item in items]``, dividing the calls among the workers.

        Call this on all workers, either after a step's backward passes or between the loops over batches. If a worker
        dies, others repeat the calls whose results it has not delivered. Before the first step and after training,
        every worker makes all calls itself.

        Args:
            act: The function to call. Its result must have a type that :meth:`gather` accepts. Its random numbers
                depend on the item's index, not on the worker.
            items: The arguments, which must be the same on all workers.

        Returns:
            All results in the order of `items`, on every worker.

        Raises:
            LoopError: The method is called in a pass.
        """
        with self._session.outputs.for_job():
            return self._session.gathering.map(act, items)

    def once[T](self, act: Callable[[], T]) -> T | None:
        """Call a function on one worker while the others wait, for example to write a folder.

        Call this on all workers, either after a step's backward passes or between the loops over batches. If the chosen
        worker dies before it has finished, another worker calls the function. If the calling worker has several
        processes, only the process with local rank 0 makes the call.

        Args:
            act: The function to call. Its result must have a type that :meth:`gather` accepts.

        Returns:
            The function's result, on every worker. Where workers do not wait for each other (before the first step,
            after training, after :meth:`stop`), the main worker calls the function and the others get None.

        Raises:
            LoopError: The method is called in a pass.
        """
        self._session.seed.may_have_branched = True
        with self._session.outputs.for_job():
            return self._session.gathering.once(act)

    def weigh(self, count: Any) -> None:
        """Set the weight of the current pass in the batch's mean gradient and in the means of logged values.

        Scripts rarely need this, because orch finds the weights itself. It checks the script's weights too, unless they
        are constant. With ``--procs-per-worker``, each process must call this before ``loss.backward()``, with the
        weight of its own part. A constant `count` then weighs all parts equally, rather than all shards.

        Args:
            count: The weight, which by default is the pass's number of samples. Give the number of tokens if the loss
                is a mean over tokens, 1 to weigh all shards equally, or 0 to ignore the pass even if its loss is NaN.

        Raises:
            LoopError: The method is called outside of a pass, or `count` is negative or not finite.
        """
        self._session.loops.weigh(count)

    def stop(self) -> None:
        """End training after the current step. If another worker has already begun the next step, finish that too."""
        self._session.stop()

    def save(self, path: Any, obj: Any) -> None:
        """Write an object to a file atomically with ``torch.save``.

        All workers may call this method, and only one worker per host writes the file. The call does nothing while a
        new or resumed worker is still skipping ahead to the job's current step.

        A tensor may be split among a worker's processes, as with FSDP. Such tensors are gathered and saved whole, also
        inside dicts, lists and tuples. If `obj` contains any, all processes of the worker must call this method.

        Args:
            path: The file to write. Unlike in ``torch.save``, the path comes first.
            obj: The object to save.

        Raises:
            ConfigurationError: `path` is not a path, its folder does not exist, or the file cannot be written.
        """
        self._session.save(path, obj)
