"""Replay of statements, such as saves, that the main worker (rank 0) did not complete before it died.

At each check such as ``if is_main_process:``, the other workers record the script's variables. The replacement of the
main worker runs the statement with these recorded values.

This has two conditions. The weights must not have changed since the check, because the replacement gets only the
weights for the next step. And the interrupted attempt must not have changed files that the statement reads. If a
condition is not met, the job returns to a checkpoint from before the statement. At the end of training, it fails.
"""

import ast
import functools
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import product
from operator import itemgetter
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor

from orch_adapters.main_worker.journal import Duty, journal_of
from orch_adapters.main_worker.line_events import LineEvents
from orch_adapters.main_worker.prepared_settings import PreparedSettings
from orch_adapters.main_worker.variables import MainVariables
from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import GlobalStep
from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import Site, find_sites, lines_of, names_in, own_files
from orch_runtime.api.training import (
    AdapterSession,
    Generators,
    device_generator_state,
    named_variables,
    set_device_generator_state,
)
from orch_runtime.api.variables import (
    BIND,
    OVERWRITE,
    SENT_BYTES,
    IndirectState,
    Kind,
    ScriptObjects,
    ScriptState,
    Snapshot,
    apply,
    can_send,
    detached,
    scope_name,
    shown,
)

PATCH = Patch(
    "accelerate.{Accelerator,PartialState}.{is_main_process,is_local_main_process}",
    "accelerate.Accelerator.{process_index,save}",
    "transformers.{Trainer,TrainerState}.{is_world_process_zero,is_local_process_zero}",
    "transformers.TrainingArguments.{should_log,should_save,process_index}",
    "lightning.pytorch.Trainer.{is_global_zero,global_rank}",
    "lightning.pytorch.LightningModule.global_rank",
    reason="Notices where main-only code begins, so that a new main worker can complete it.",
    off="--no-integrations",
)
HOOKS = Patch(
    "lightning.pytorch.{Callback,LightningModule}.*",
    reason="Notices the calls of the script's hooks that have a decorator such as `rank_zero_only`.",
    off="--no-integrations",
)
MOST = 64  # the most statements that are recorded between two steps
SAMPLED = 256  # elements of the first and the last trained parameter, which show whether the weights have changed

_active: MainStatements | None = None


class MissingSaves(OrchError):
    """Raised if the main worker has died in code that only it runs, such as a save, and orch cannot complete it."""


@dataclass(frozen=True)
class _SkippedStatement:
    """A statement that this worker has skipped because only the main worker runs it.

    It holds the values that a new main worker needs to run the statement later.
    """

    duty: Duty
    site: Site
    module: str
    scope: str
    context: Mapping[str, Any]  # the epoch, the prepared objects' settings, and the mode of autograd
    variables: Mapping[str, Any]
    outer: Mapping[str, str]  # the scopes of those that belong to enclosing functions
    objects: Snapshot
    weights: list[Tensor]


def watch(owner: type, *names: str) -> None:
    """Patch attributes such as `is_main_process` of the framework class `owner`, to notice when the script reads them.

    `names` are the attributes to patch. Each must also be in `main_sites.WATCHED`, the set of names that orch looks
    for in the script's source code.
    """
    for name in names:
        PATCH.set(owner, name, _Watched(name, inspect.getattr_static(owner, name)))


def is_repeating() -> bool:
    """Return whether this new main worker is running a statement that its dead predecessor did not complete.

    The other workers are already past that statement, so it must not wait for them.
    """
    return _active is not None and _active.is_repeating


def in_framework_save() -> AbstractContextManager[None]:
    """Return a context for a framework's save, whose changes to the script's variables a new main worker must get.

    `save_pretrained`, for example, writes the model's class into its config, and only on the worker that saves.
    """
    return nullcontext() if _active is None else _active.keeping_changes()


def is_behind_own_test(frame: FrameType) -> bool:
    """Return whether `frame` is running inside an `if` that checks the rank without asking the framework.

    An example is ``if is_main:``, where `is_main` is a variable of the script.
    """
    file_sites = () if _active is None else (site for site in _active.sites if site.file == frame.f_code.co_filename)
    return any(site.is_traced and site.statement and frame.f_lineno in lines_of(site.statement) for site in file_sites)


class _Watched:
    """A descriptor that wraps a framework's attribute, such as `is_main_process`, and records which line reads it."""

    def __init__(self, name: str, plain: Any) -> None:
        self._name = name
        self._plain = plain
        self._read = getattr(plain, "fget", None)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if not torch.compiler.is_compiling() and _active is not None and _active.sites:
            _active.note(sys._getframe(1))
        if self._read is not None and instance is not None:
            return self._read(instance)
        if self._name not in getattr(instance, "__dict__", ()):
            return self._plain.__get__(instance, owner) if hasattr(self._plain, "__get__") else self._plain
        return vars(instance)[self._name]

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self._name] = value


class MainStatements:
    """A record of recent statements that only the main worker (rank 0) runs, so that a replacement can replay them.

    It goes back to the last step in which a main worker took part. New workers receive it with the training state.

    Attributes:
        framework_objects: A function that lists the objects that the framework passes to its hooks, such as the
            trainer. Their order must be the same on every worker.
        library_methods: Library methods that may contain such statements, and are searched along with the script.
        in_epoch: A context manager that makes the framework report a given epoch as the current one.
        log_position: A function that returns the length of the framework's log history.
        at_log_position: A context manager that temporarily cuts that history to a given length.
    """

    changes_in_passes = False
    may_differ = True

    def __init__(
        self, session: AdapterSession, objects: ScriptObjects, state: ScriptState, indirect: IndirectState
    ) -> None:
        self._session = session
        self._objects = objects
        self._state = state
        self._journal = journal_of(session)
        self.sites = list[Site]()
        self.library_methods: Sequence[CodeType] = ()
        self.framework_objects: Callable[[], Sequence[Any]] = tuple
        self.in_epoch: Callable[[int], AbstractContextManager[object]] = nullcontext
        self.log_position: Callable[[], int] = int
        self.at_log_position: Callable[[int | None], AbstractContextManager[object]] = nullcontext
        self.is_repeating = self.is_in_trial = False
        self.reached = 0  # how often this process has come to a watched or traced site
        self._at: dict[tuple[str, int], Site] = {}  # the watched and the traced sites, by file and line
        self._lines = LineEvents((), (), self.note)
        self._noted: list[_SkippedStatement] = []
        self._dropped: dict[Site, Duty] = {}  # the last note of each site for which there was no room
        self._asked_at: dict[Site, int] = {}  # the bytecode offset of each site's first rank check
        self._skipped: dict[str, list[int]] = {}  # by site: the first and the last step after which it was due
        self._main: str | None = None  # the main worker of the last step
        self._variables = MainVariables(session, objects, state, indirect)
        self._running: Duty | None = None  # the outermost statement that the main worker is in
        self._received: Mapping[str, Any] | None = None
        self._has_looked_for_gaps = False  # in the received state

    def begin(self) -> None:
        """Find the script's statements that only the main worker (rank 0) runs, and start watching them.

        If there are any, tell the runtime that the job needs a main worker throughout training. Otherwise the job needs
        one only at the end, when frameworks make their final saves.
        """
        global _active
        _active = self
        self._settings = PreparedSettings(self._session.prepared)
        kinds = {kind for instance in self._known_objects().values() for kind in type(instance).__mro__}
        in_use = {"", *(kind.__name__ for kind in kinds)}
        all_sites = [] if self._session.folder is None else find_sites(sys._getframe(), self.library_methods)
        self.sites = [site for site in all_sites if site.hook_of in in_use or (site.is_watched and not site.decorates)]
        observed = [site for site in self.sites if site.is_watched or site.is_traced]
        self._at = {(site.file, line): site for site in observed for line in site.lines}
        self._trace({at for at, site in self._at.items() if site.is_traced})
        for site, kind in product(self.sites, kinds):
            if kind.__name__ == site.hook_of and site.decorates in vars(kind):
                HOOKS.set(kind, site.decorates, self._observed(site, vars(kind)[site.decorates]))
        self._session.set_main_duties(MainDuties.TRAINING if self.sites else MainDuties.END)

    @property
    def is_in_statement(self) -> bool:
        """Whether this is the main worker, and is running a statement that the others skip."""
        return self._running is not None

    @property
    def may_test_rank_unseen(self) -> bool:
        """Whether the script has a function that may check its rank without orch noticing at run time.

        orch notices reads of framework attributes such as `is_main_process`. It does not notice if, for example, an
        evaluation function reads a variable into which the script has copied the rank.
        """
        return any(site.identity and not (site.in_training or site.follows_training) for site in self.sites)

    def _trace(self, lines: set[tuple[str, int]]) -> None:
        names = own_files()
        modules = [vars(sys.modules[names[file]]) for file in {file for file, _ in lines}]
        self._lines = LineEvents(lines, modules, functools.partial(self.note, is_traced=True))
        self._lines.install()

    # ---------------------------------------------------------------- while the script runs

    @contextmanager
    def in_training(self) -> Iterator[None]:
        """Trace the script within the `with` block, to notice when it reaches a check such as ``if rank == 0:``.

        The block should enclose the training loop.
        """
        self._lines.start()
        try:
            yield
        finally:
            self._lines.stop()

    def note(self, frame: FrameType, *, is_traced: bool = False) -> None:
        """Record that the script, in `frame`, has reached a check such as ``if is_main_process:``.

        The main worker tracks the statement until it completes. Other workers keep the values needed to replay it.
        """
        site = self._at.get((frame.f_code.co_filename, frame.f_lineno))
        if (
            site is None
            or site.is_traced != is_traced
            or not self._is_between_steps
            or self._asked_at.setdefault(site, frame.f_lasti) != frame.f_lasti
        ):
            return
        duty = self._journal.next_duty(str(site))
        self.reached = self.reached + 1
        if self._session.is_main:
            if site.statement is not None and self._lines.can_trace:  # neither a debugger nor another site traces
                self._enter(duty)
                self._lines.follow(frame, lines_of(site.statement), functools.partial(self._complete, duty))
        else:
            variables = named_variables(frame, _variables_of(site))
            self._keep(duty, site, frame.f_globals["__name__"], scope_name(frame), variables, frame.f_code.co_freevars)

    def _observed(self, site: Site, hook: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a hook that has a decorator such as `rank_zero_only`, so that each of its calls is recorded.

        A new main worker can then repeat a call that its predecessor did not complete.
        """
        signature = inspect.signature(hook)

        @functools.wraps(hook)
        def call(*args: Any, **options: Any) -> Any:
            if not self._is_between_steps:
                return hook(*args, **options)
            duty = self._journal.next_duty(str(site))
            if self._session.is_main:
                self._enter(duty)
            result = hook(*args, **options)
            if self._session.is_main:
                self._complete(duty)
            else:
                (given := signature.bind(*args, **options)).apply_defaults()
                self._keep(duty, site, hook.__module__, hook.__qualname__, given.arguments)
            return result

        return call

    @property
    def _is_between_steps(self) -> bool:
        """Whether the script has finished one step's gradient exchange and has not yet begun the next step.

        A worker that joins at the next step never runs this code. The value is False while orch itself reruns code.
        """
        session = self._session
        return session.is_training and not (session.is_before_exchange or self.is_in_trial or self.is_repeating)

    def _keep(
        self, duty: Duty, site: Site, module: str, scope: str, variables: Mapping[str, Any], free: Sequence[str] = ()
    ) -> None:
        modes = [model.training for model in self._session.prepared.models]
        context = {
            "epoch": self._session.epoch,
            "logged": self.log_position(),
            "modes": modes,
            "settings": self._settings.read(),
            "has_gradients": torch.is_grad_enabled(),
        }
        enclosing = f"{scope.rpartition('.<locals>.')[0]}()"
        holder = self._objects.scopes.get(enclosing)
        closure_names = () if holder is None else (*holder.frame.f_code.co_cellvars, *holder.frame.f_code.co_freevars)
        outer = {name: enclosing for name in free if name in closure_names and name in _variables_of(site)}
        self._noted.append(
            _SkippedStatement(
                duty, site, module, scope, context, variables, outer, self._state.dormant.snapshot(), self._weights()
            )
        )
        if len(self._noted) > MOST:  # a site in an evaluation loop must not displace a save
            ((crowding, _),) = Counter(noted.site for noted in self._noted).most_common(1)
            oldest = next(number for number, noted in enumerate(self._noted) if noted.site is crowding)
            self._dropped[crowding] = self._noted.pop(oldest).duty

    @contextmanager
    def keeping_changes(self) -> Iterator[None]:
        """Store the script's variables that the block changes on the main worker, for its replacement."""
        # An enclosing statement stores its own changes. Storing some of them early would spoil its replay.
        if self._variables.is_in_statement or not (self.sites and self._session.is_main and self._is_between_steps):
            yield
            return
        self._variables.take_over(self._recover_variables)
        self._variables.enter_statement()
        try:
            yield
        finally:
            self._variables.leave_statement()
        self._journal.write()

    def note_discarded_append(self, path: str) -> None:
        """Record that this worker has left an append to `path` to the main worker, which may be dead."""
        step = self._session.steps_applied
        self._skipped.setdefault(f"the append to {path}", [step, 0])[1] = step

    def pass_step(self) -> None:
        """Record that the script has finished the code between two training steps, such as saving and logging.

        If the worker that acts as rank 0 dies after this, its replacement need not repeat that code.
        """
        self._lines.stop()
        if self._running is not None:  # an exception has ended the statement
            self._leave()
        if self.sites:
            self._variables.note_step()
        if self._session.is_main:
            self._journal.pass_step()

    def _enter(self, duty: Duty) -> None:
        if self._running is None:
            self._running = duty
            self._variables.take_over(self._recover_variables)
            self._variables.enter_statement(duty.name.rpartition(" ")[0])
            self._session.outputs.begin_block(_block_name(duty))

    def _complete(self, duty: Duty) -> None:
        if duty == self._running:
            self._leave()
        self._journal.complete(duty)

    def _leave(self) -> None:
        self._running = None
        self._session.outputs.end_block()
        self._variables.leave_statement()

    def after_exchange(self) -> None:
        """Discard the saves and other rank 0 statements that were kept for a replay, after a gradient exchange.

        Training has moved on, so they can no longer be replayed. If no worker acted as rank 0 in this step, they may
        never have run. Their source locations are then kept for a warning.
        """
        self._main = self._session.main_worker
        self._lines.start()
        for noted in self._noted:
            self._skipped.setdefault(str(noted.site), [noted.duty.step, 0])[1] = noted.duty.step
        self._noted = []
        self._dropped = {}
        self._received = None
        if self._main is not None:
            self._skipped = {}

    def _weights(self) -> list[Tensor]:
        trained = [parameter for parameter in self._session.prepared.parameters if parameter.requires_grad]
        return [
            parameter.detach().reshape(-1)[:: parameter.numel() // SAMPLED | 1].nan_to_num()
            for parameter in trained[:1] + trained[-1:]
        ]

    # ---------------------------------------------------------------- the state for a successor

    @contextmanager
    def in_trial(self) -> Iterator[None]:
        """Treat the script's code in the `with` block as an extra pass, which no other worker has to make up for."""
        self.is_in_trial = True
        try:
            yield
        finally:
            self.is_in_trial = False

    def state_dict(self) -> dict[str, Any]:
        state = {"variables": self._variables.state_dict()} if self.sites else {}
        if self._received is not None:
            return {**self._received, **state}
        if self._session.is_main or (self._main and self._main == self._session.main_worker):
            return state
        why = [f"more than {MOST} statements were due between two steps"]
        dropped = [{"duty": (*duty,), "site": str(site), "why": why} for site, duty in self._dropped.items()]
        return {**state, "due": [*dropped, *map(self._packed, self._noted)], "skipped": {**self._skipped}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._received = state if "due" in state else None
        self._has_looked_for_gaps = False
        self._skipped = {**state.get("skipped", {})}
        if "variables" in state:
            self._variables.load_state_dict(state["variables"])

    def _packed(self, noted: _SkippedStatement) -> dict[str, Any]:
        """Serialize a statement that only rank 0 runs, such as a save, together with the variables that it needs.

        This worker has skipped the statement. If rank 0 dies before completing it, the replacement can run it from the
        returned dictionary. The dictionary also lists anything that prevents this, such as weights that have changed
        since.
        """
        known = {id(value): key for key, value in self._known_objects().items() if value is not None}
        obstacles = [] if noted.site.statement else ["it cannot run by itself"]
        if not all(map(torch.equal, noted.weights, self._weights())):
            obstacles.append("the weights have changed since")
        earlier = {}
        entries = noted.objects.table.entries
        for path, (operation, _) in noted.objects.changes().items():
            if (
                path in entries
                and entries[path].kind is Kind.VALUE
                and can_send(noted.objects.before(path), SENT_BYTES)
            ):
                earlier[path] = OVERWRITE if operation == OVERWRITE else BIND, noted.objects.before(path)
            elif path in entries and noted.site.statement and path[-1] in names_in([noted.site.statement]):
                obstacles += [] if path[-1] in noted.variables else [f"{shown(path)} has changed since"]
        values: dict[str, Any] = {}
        objects: dict[tuple[str, Any], str] = {}
        for name, value in noted.variables.items():
            if (path := (noted.outer.get(name, noted.scope), name)) in earlier:
                values[name] = earlier[path][1]
            elif id(value) in known:
                objects[name, None] = known[id(value)]
            elif self._is_restored(noted, name):
                continue
            elif can_send(value, SENT_BYTES):
                values[name] = detached(value)
            elif type(value) is dict and all(
                id(item) in known or can_send(item, SENT_BYTES) for item in value.values()
            ):
                values[name] = {key: item for key, item in value.items() if id(item) not in known}  # a hook's keywords
                objects |= {(name, key): known[id(item)] for key, item in value.items() if id(item) in known}
        obstacles += [f"only its caller knows {name}" for name in sorted(noted.site.identity & values.keys())]
        where: dict[str, Any] = {
            "duty": (*noted.duty,),
            "site": str(noted.site),
            "module": noted.module,
            "scope": noted.scope,
        }
        where |= {"outer": {**noted.outer}}
        return where | {**noted.context, "earlier": earlier, "values": values, "objects": objects, "why": obstacles}

    def _is_restored(self, noted: _SkippedStatement, name: str) -> bool:
        """Return whether a worker that replays the statement `noted` should use its own value of the variable `name`.

        If so, this worker need not send its value. An example is a log writer that the script creates before training
        on rank 0, and that is None on all other workers.
        """
        is_global = vars(sys.modules[noted.module]).get(name, self) is noted.variables[name]
        scope = noted.outer.get(name) or (noted.module if is_global else noted.scope)
        return self._state.existed((scope, name)) or (is_global and scope not in self._objects.scopes)

    def _known_objects(self) -> dict[str, Any]:
        """Return a dictionary of the objects that every worker builds for itself before training, such as the model.

        The keys are the same on all workers, so a worker can send a key instead of the object.
        """
        originals = {
            f"{scope} {name}": value
            for scope, holder in self._objects.scopes.items()
            for name, value in [*holder.items()]
            if self._state.is_original((scope, name), value) and hasattr(value, "__dict__")
        }
        others = (*self._session.prepared.models, *self.framework_objects())
        return originals | {str(number): instance for number, instance in enumerate(others)}

    # ---------------------------------------------------------------- on the successor

    def repeat_missed_steps(self) -> None:
        """On a new main worker, return to a checkpoint if past steps have lacked code that cannot be replayed."""
        passed = self._journal.passed
        if self._received is None or not self._session.is_main or passed >= self._session.steps_applied:
            return
        if self._has_looked_for_gaps:
            return
        self._has_looked_for_gaps = True
        gaps = [
            (max(first, passed), f"{site} had no main worker after steps {first} to {last}")
            for site, (first, last) in self._received["skipped"].items()
            if last > passed
        ]
        if passed >= 0 and self._session.outputs.main_only_files(unwatched=True):
            gaps.append((passed, "orch cannot see where the main worker writes its files"))
        if gaps:
            self._repeat_from(*min(gaps, key=itemgetter(0)))

    def catch_up(self, say: Callable[[str], None], *, is_end: bool) -> None:
        """Run the statements, such as saves, that the previous main worker (rank 0) did not complete before it died.

        The function `say` is called with a message about each replayed statement. If a statement cannot be replayed,
        or variables are lost, the job returns to a checkpoint.
        """
        self._variables.take_over(self._recover_variables)
        if self._received is None or not self._session.is_main:
            return
        received = self._received
        step = self._session.steps_applied
        self._received = None
        if self._journal.passed >= step:
            return
        traced = {site for site in self.sites if site.is_traced and self._lines.can_report(site.file, site.lines)}
        unwatched = [site for site in self.sites if not (site.is_watched or site in traced or site.follows_training)]
        lost = dict.fromkeys(map(str, unwatched), "orch cannot see whether it was due")
        certain = [str(site) for site in unwatched if site.in_training]
        for due in [statement for statement in received["due"] if self._journal.is_missing(Duty(*statement["duty"]))]:
            weights = self._weights()
            duty = Duty(*due["duty"])
            why = "; ".join(due["why"]) or self._session.outputs.obstacle(_block_name(duty))
            if not why:
                self._enter(duty)
                why = self._repeat(due)
                self._leave()
            if not all(map(torch.equal, weights, self._weights())):
                raise MissingSaves(f"{due['site']} has left other weights on the main worker: {why or 'run it on all'}")
            if why:
                lost[due["site"]] = why
                certain.append(due["site"])
            else:
                self._complete(duty)
                say(f"{due['site']} has run now: the last main worker had not completed it after step {step}")
        described = {site: f"{site} ({why})" for site, why in lost.items()}
        if certain and is_end:
            self._session.at_script_end.append(functools.partial(_fail, [described[site] for site in certain]))
        elif lost:
            self._repeat_from(step, f"the last main worker has not completed {', '.join(described.values())}")

    def _repeat_from(self, step: int, problem: str) -> None:
        """Run the main worker's code after `step` steps again, unless the user has chosen to train without it."""
        files = self._session.outputs.main_only_files(unwatched=False)
        if not self._session.spec.main_timeout_s:
            self._session.doubt(f"{problem}, so what it saves or logs may be missing" + (f": {files}" if files else ""))
            return
        print(f"orch: {problem}", file=sys.stderr, flush=True)
        self._session.repeat_main_code(GlobalStep(step), files)

    def _recover_variables(self, names: str) -> None:
        """Return to a checkpoint that the last main worker has written, because only it had the variables `names`."""
        print(
            f"orch: only the last main worker had the values of {names}. To save the repeated steps, compute such "
            f"values on every process, and only write files on the main one",
            file=sys.stderr,
            flush=True,
        )
        self.return_to_main_checkpoint(names)

    def return_to_main_checkpoint(self, names: str) -> None:
        """Return to a checkpoint that the last main worker has written, to get the objects `names` back."""
        self._session.repeat_main_code(GlobalStep(max(0, self._journal.passed)), names, is_after_code=True)

    def _repeat(self, due: Mapping[str, Any]) -> str:
        """Run a statement that the previous main worker did not complete, with the variable values of that moment.

        Return the reason for a failure, or "" on success.
        """
        site = next((site for site in self.sites if str(site) == due["site"]), None)
        if site is None or site.statement is None:
            return "the script has changed"
        scope = self._objects.scopes.get(due["scope"], {})
        known = self._known_objects()
        outer = {name: self._objects.scopes.get(enclosing, {}) for name, enclosing in due.get("outer", {}).items()}
        try:
            with self._with_recorded_state(due):
                visible = vars(sys.modules[due["module"]]) | dict(scope.items())
                visible |= {
                    name: value for name, holder in outer.items() for key, value in holder.items() if key == name
                }
                namespace = visible | due["values"]
                for (name, item), key in due["objects"].items():
                    namespace[name] = known[key] if item is None else namespace[name] | {item: known[key]}
                before = {**namespace}
                exec(compile(ast.Module([site.statement], []), site.file, "exec"), namespace)
        except Exception as error:  # noqa: BLE001 - out of its context, the script's code may raise anything
            return f"repeating it has raised {error!r}"
        for name, value in namespace.items():
            if value is not before.get(name) and name not in due["values"]:
                outer.get(name, scope)[name] = value
        return ""

    @contextmanager
    def _with_recorded_state(self, due: Mapping[str, Any]) -> Iterator[None]:
        """Within the `with` block, reset the script's state to the moment at which a missed save or log call was due.

        `due` holds what another worker recorded at that moment, such as variables, the epoch and train/eval modes.
        """
        now = Snapshot(self._objects)
        prepared = self._session.prepared
        with (
            ExitStack() as undo,
            Generators.now(),
            self.in_epoch(due["epoch"]),
            self.at_log_position(due.get("logged")),
        ):
            undo.callback(set_device_generator_state, device_generator_state())
            for module in (module for model in prepared.models for module in model.modules()):
                undo.callback(setattr, module, "training", module.training)
            undo.callback(now.restore, due["earlier"])
            undo.callback(setattr, self, "is_repeating", False)
            self.is_repeating = True
            apply(self._objects.table(), due["earlier"])
            for module, mode in zip(prepared.models, due["modes"], strict=True):
                if module.training != mode:
                    module.train(mode)
            with self._settings.showing(due.get("settings", {})), torch.set_grad_enabled(due["has_gradients"]):
                yield


@functools.cache
def _variables_of(site: Site) -> frozenset[str]:
    return frozenset(node.id for node in ast.walk(site.statement or ast.Pass()) if isinstance(node, ast.Name))


def _block_name(duty: Duty) -> str:
    site, _, count = duty.name.rpartition(" ")
    return site if count == "1" else f"{site} (call {count})"


def _fail(places: Sequence[str]) -> None:
    raise MissingSaves(
        f"training is complete, but the main worker died before it had completed {', '.join(places)} after the last "
        "step: repeat the last steps with --resume-from, or get the weights with `orch checkpoint export`"
    )
