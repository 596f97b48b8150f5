"""The seed from which orch derives the order of the samples and the random numbers of training.

Both the job's seed (``--seed``) and the script's own seeds count, so a change of either gives another training. If the
script has no seed, or the same as the job, the result is the job's seed.

The script's seeds are the last ones that the main worker has given to torch, NumPy and ``random`` before its loop over
epochs. Each run reads them anew, so a resume may change them. A worker that starts later takes those of its run.

Releases before 0.2.0 ignored the script's seeds. A training that began with one of those keeps doing so, which shows in
its checkpoints: their manifests lack the field `script_seeds`.
"""

import os
import sys
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any

import torch
from torch.utils.data.distributed import DistributedSampler

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.local import local_ranks
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, RunMetadata
from orch_runtime.worker.data.sampling import parts_of
from orch_runtime.worker.data.seeds import seed_of
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.internals import seed_calls
from orch_runtime.worker.internals.seed_calls import NUMPY, PYTHON, TORCH
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.decisions import Decisions

UNSEEDED = torch.Generator().initial_seed()
IGNORED = (
    "orch: this training began under a release that ignored the script's own seed, so the order of the samples and the "
    "random numbers of training still follow --seed alone"
)
LOADERS_DIFFER = (
    "the workers have seeded the generator of a loader or sampler differently, as with `seed + rank`, but they share "
    "each batch and need the same order of samples: give it the same seed on all of them"
)


class TrainingSeed:
    """The combination of the job's seed with the seeds of a script that uses orch's own API.

    Args:
        run_metadata: The fields of this run's manifests, to which the script's seeds are added.
        read_origin: Returns the manifest of the checkpoint that this worker will restore, or None.
        has_trained: Returns whether the training loop has begun, which a framework may have started.

    Attributes:
        generator: The script's ``run.generator``.
        declared: The argument of ``orch.init(seed=...)``, or else the job's seed.
        compares_loader: All workers will begin with the same loop over batches, and it is still to come.
        may_have_branched: The workers may be running different code, after ``run.is_main`` or ``run.once``.
    """

    def __init__(
        self,
        setting: WorkerSettings,
        decisions: Decisions,
        run_metadata: RunMetadata,
        read_origin: Callable[[], Manifest | None],
        has_trained: Callable[[], bool],
    ) -> None:
        self.generator = torch.Generator()
        self.declared = self._job_seed = setting.spec.seed
        self.may_have_branched = False
        self._setting = setting
        self._decisions = decisions
        self._run_metadata = run_metadata
        self._read_origin = read_origin
        self._has_trained = has_trained
        self._pid = os.getpid()
        self._has_begun = False
        self._fixed: int | None = None
        self._counts_script = True
        self.compares_loader = False
        self._used = {self._job_seed % 2**64}  # the seeds that orch has given to torch
        run_metadata["script_seeds"] = {}
        seed_calls.watch(self._follow_script)

    @property
    def value(self) -> int:
        """The seed of the training. Before the loop over epochs, it follows this worker's seeds so far."""
        if self._fixed is not None:
            return self._fixed
        is_open = self._has_begun and self._counts_script and not self._has_trained()
        return combined(self._job_seed, self._own_seeds().values()) if is_open else self._job_seed

    def of_loader(self, generator: torch.Generator | None, *samplers: Any) -> int:
        """Return the seed for a loader, which also depends on the seeds of its own `generator` and its `samplers`."""
        parts = [part for sampler in samplers for part in parts_of(sampler)]
        own = [
            each.initial_seed()
            for each in (generator, *(getattr(part, "generator", None) for part in parts))
            if isinstance(each, torch.Generator) and each is not torch.default_generator and each is not self.generator
        ]
        own += [part.seed for part in parts if isinstance(part, DistributedSampler) and part.seed]
        counted = (str(seed) for seed in own if seed != UNSEEDED and self._counts_script)
        return combined(self.value, counted)

    def check_loader(self, seed: int) -> None:
        """Raise ConfigurationError if another worker has a different `seed` for the first loader that trains."""
        is_due = self.compares_loader and seed != self.value
        self.compares_loader = False
        if is_due and self._decisions.decide_for_run("the loader's seed", seed) != seed:
            raise ConfigurationError(LOADERS_DIFFER)

    def begin(self) -> None:
        """Seed the generators for ``orch.init()``, except those that the script has seeded itself."""
        self._has_begun = True
        if seed_calls.given:
            self._agree_on_rule()
        self._seed_others()

    def declare(self, seed: int) -> None:
        """Seed all generators for ``orch.init(seed=...)``, as the script could do itself."""
        if self._has_trained() or self._fixed is not None:
            if seed != self.declared and self._counts_script:
                raise ConfigurationError(f"orch.init(seed={seed}) after training has begun: give it in the first call")
            return
        self._agree_on_rule()
        if self._counts_script:
            self.declared = seed
            self._seed(seed, {TORCH, NUMPY, PYTHON}, numpy_seed=seed % 2**32)
            seed_calls.given.update(dict.fromkeys((TORCH, NUMPY, PYTHON), str(seed)))

    def fix(self, *, may_be_seeded: bool) -> bool:
        """Agree with all workers on the seed of the training, and return whether this one has seeded torch alike.

        The workers wait for the main worker only if it may have a seed, as the hint `may_be_seeded` suggests.
        """
        own = self._own_seeds()

        def agree() -> dict[str, str] | None:
            proposal = self._propose(own)
            waits = may_be_seeded or own or (self._setting.spec.resume and self._origin is None)
            decide = self._decisions.follow_main if waits else self._decisions.decide_for_run
            return decide("the script's seeds", proposal)

        seeds = local_ranks.current().decided("run.epochs()", agree)
        if seeds is None:
            self.ignore_script()
            if own and not (self._setting.place or self._setting.local_rank):
                print(IGNORED, file=sys.stderr, flush=True)
        else:
            self._run_metadata["script_seeds"] = seeds
        self._fixed = combined(self._job_seed, (seeds or {}).values())
        return seeds is None or seeds.get(TORCH) == own.get(TORCH)

    def _propose(self, own: dict[str, str]) -> dict[str, str] | None:
        """Return the script's seeds as this worker sees them, or None if the training has to ignore them."""
        origin = self._origin
        if origin is None:
            return own if self._counts_script else None
        if "script_seeds" not in origin:
            return None
        is_same_run = all(origin.get(key) == self._run_metadata.get(key) for key in ("started_at", "args", "code"))
        return origin["script_seeds"] if is_same_run else own

    @cached_property
    def _origin(self) -> Manifest | None:
        return self._read_origin()

    def _agree_on_rule(self) -> None:
        """Find out whether the script's seeds count, because the set-up may draw its data from the generators."""
        if not (self._setting.spec.resume or self._origin):
            return
        counts = self._origin is None or "script_seeds" in self._origin
        if self._origin is None or self._setting.place == 0:  # the checkpoint may be on the main worker's host only
            counts = self._decisions.follow_main("the script's seeds count", counts)
        if not counts:
            self.ignore_script()

    def ignore_script(self) -> None:
        """Follow the rule of releases before 0.2.0, in which only the job's seed counts."""
        self._counts_script = False
        self._run_metadata.pop("script_seeds", None)

    def _own_seeds(self) -> dict[str, str]:
        seeds = dict(seed_calls.given)
        current = torch.initial_seed()  # the script has many ways to seed torch, and may have restored a state
        if current not in self._used:
            seeds[TORCH] = str(current)
        elif seeds.get(TORCH) != str(current):
            seeds.pop(TORCH, None)
        return seeds

    def _follow_script(self) -> None:
        """Pass a seed of NumPy or ``random`` on to torch, so that the initial weights depend on it too.

        That would make the workers' weights differ if only the main worker had made the call.
        """
        is_in_setup = self._has_begun and self._fixed is None and not self._has_trained() and os.getpid() == self._pid
        if is_in_setup and not self.may_have_branched and TORCH not in self._own_seeds():
            self._agree_on_rule()
            if (value := self.value % 2**64) not in self._used:  # a second use would repeat the numbers
                self._seed(value, {TORCH})

    def _seed_others(self) -> None:
        seeded = seed_calls.given.keys() if self._counts_script else set()
        if TORCH not in seeded:
            self._used.add(torch.initial_seed())
        value = self.value % 2**64
        self._seed(value, {TORCH, NUMPY, PYTHON} - seeded, numpy_seed=value >> 32)

    def _seed(self, value: int, names: set[str], *, numpy_seed: int = 0) -> None:
        self.generator.manual_seed(value)
        if TORCH in names:
            self._used.add(value)
            torch.default_generator.manual_seed(value)
            accelerator.seed(value, early=True)
        if NUMPY in names:
            seed_calls.seed_numpy(numpy_seed)
        if PYTHON in names:
            seed_calls.seed_python(value)


def combined(seed: int, others: Iterable[str]) -> int:
    """Return a seed that depends on `seed` and on all `others`. It is `seed` itself if they add nothing to it."""
    distinct = sorted({*others})
    return seed if distinct in ([], [str(seed)]) else seed_of("script", seed, *distinct) >> 1
