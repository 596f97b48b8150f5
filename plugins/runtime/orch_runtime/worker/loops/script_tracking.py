"""The calls with which a script's own loops keep its found state (see `variables/found_state.py`) up to date."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.internals.loop_body import Body, frames_to_loop
from orch_runtime.worker.internals.overwritten_locals import release_at_loop_heads
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.user_code.script_code import count_as_script
from orch_runtime.worker.variables.found_state import FoundState
from orch_runtime.worker.variables.indirect_state import IndirectState
from orch_runtime.worker.variables.pass_variables import PassVariables
from orch_runtime.worker.variables.script_state import EarlierVariables
from orch_runtime.worker.variables.script_variables import scopes_of
from orch_runtime.worker.variables.unprepared_objects import unprepared


class ScriptTracking:
    """The observer of a script's variables. It does nothing until :meth:`begin` is called.

    `note_loss` is called with a message about each variable that this worker could not restore.

    Attributes:
        is_wanted: Whether another process may ever need the state.
        kept_names: The names of variables that the script has given to ``run.keep``.
        prepare: Registers an object as ``run.prepare`` does.
        pass_variables: The variables of the pass that the script has begun last, if it may be repeated.
    """

    def __init__(self, prepared: Prepared, restored_elsewhere: Iterable[Any], note_loss: Callable[[str], None]) -> None:
        self._note_loss = note_loss
        self._prepared = prepared
        self._restored_elsewhere = [*restored_elsewhere]
        self.is_wanted = False
        self.kept_names: Sequence[str] = ()
        self.prepare: Callable[[Any], None] = prepared.add
        self.pass_variables: PassVariables | None = None
        self._before_inner_loop: PassVariables | None = None
        self._state: FoundState | None = None
        self._indirect: IndirectState | None = None
        self._restores = 0  # the value of `Prepared.restores` at the last check

    def begin(self, frame: FrameType) -> None:
        """Record the script's initial values, and add its changes to the training state. `frame` loops over epochs."""
        if not self.is_wanted:
            return
        prepared = self._prepared
        frame = frames_to_loop(frame)[-1]
        count_as_script(frame)
        for found in unprepared(scopes_of(frame), prepared):
            self.prepare(found)
        state = self._state = FoundState(frame, prepared, self._restored_elsewhere)
        state.before_passes = self._before_passes
        self._indirect = IndirectState(state.objects)
        self._indirect.begin(names_iterators=True)
        if self.kept_names:
            prepared.add(EarlierVariables(state.objects))
        prepared.keep_internal({"found variables": state, "found elsewhere": self._indirect})
        prepared.internal.add(EarlierVariables.name)
        state.stand_at(frame)

    def stand_between_epochs(self, frame: FrameType) -> None:
        """Note that the script asks for its next epoch or leaves the loop, so that its functions have returned."""
        release_at_loop_heads()
        self._before_inner_loop = self.pass_variables = None
        if self._state is not None:
            self._state.stand_at(frames_to_loop(frame)[-1])

    def begin_epoch(self, *, is_repeated: bool) -> None:
        """Note the start of an epoch. `is_repeated` means that the job has begun it before this worker did."""
        if self._state is not None:
            self._state.begin_epoch(is_repeated=is_repeated)

    def begin_loop(self, frame: FrameType, *, has_inner_loop: bool) -> None:
        """Note the start of a loop over batches, whose first batch `frame` is fetching."""
        if self._state is None:
            return
        frame = frames_to_loop(next(caller for caller in frame_variables.callers(frame) if not _is_orch(caller)))[-1]
        frame_variables.check(frame, self.kept_names)
        self._state.stand_at(frame)
        self._state.begin_loop()
        body = Body.at(frame, is_one_pass=True) if has_inner_loop else None
        names = () if body is None else body.names_before_use - body.targets
        self._before_inner_loop = None
        if body is not None and names:
            temporaries = body.targets | body.assigned_anew
            self._before_inner_loop = PassVariables(frame, names, temporaries, self._prepared, self._restored_elsewhere)

    def begin_batch(self) -> None:
        """Note that the script gets a batch. Raises LoopError if a state has arrived incomplete."""
        self.check_arrival()
        if self._before_inner_loop is not None:
            self._before_inner_loop.begin()

    @property
    def is_behind_main(self) -> bool:
        """Whether this worker's variables lack what the main worker's own code may have changed."""
        return self._state is not None and self._state.is_behind_main

    def note_main_code(self) -> None:
        """Note that the main worker, which is another one, has run code of its own."""
        if self._state is not None:
            self._state.is_behind_main = True

    def end_passes(self) -> None:
        """Note that the step is applied, so that the state no longer is that of its start."""
        if self._before_inner_loop is not None:
            self._before_inner_loop.is_open = False

    def check_arrival(self) -> None:
        """Report what a state that has been loaded since the last call could not restore."""
        if self._state is None or self._indirect is None or self._restores == self._prepared.restores:
            return
        self._restores = self._prepared.restores
        self._state.check_arrival()
        self._state.report_losses(self._note_loss)
        self._indirect.report_losses(self._note_loss)

    @contextmanager
    def _before_passes(self) -> Iterator[bool]:
        with ExitStack() as stack:
            opened = (one for one in (self.pass_variables, self._before_inner_loop) if one is not None and one.is_open)
            yield any([stack.enter_context(variables.as_before()) for variables in opened])  # noqa: C419 - enters all


def _is_orch(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("orch_runtime.")


def check_names(call: str, names: Sequence[Any]) -> Sequence[str]:
    """Return `names` unchanged, or raise ConfigurationError if one of them is not a valid variable name.

    `call` is the method to which the script has passed the names, such as "keep". It appears in the error message.
    """
    for name in names:
        if not isinstance(name, str) or not name.isidentifier():
            shown = repr(name) if isinstance(name, str) else f"a {type(name).__name__}"
            raise ConfigurationError(
                f"run.{call}() was given {shown} without a name: write run.{call}(name=value), or "
                f'run.{call}("name") for a variable of the loop over run.loader()'
            )
    return names
