"""Making ``optimizer.state_dict()`` return the whole optimizer state, although other workers hold parts of it.

The missing parts are fetched only when the script first reads the entry "state" of the result. Background threads of
the other workers answer these requests (:mod:`.optimizer_state_server`). So the read is not a collective operation: a
single worker can make it, even after training has ended.
"""

import itertools
import sys
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from orch_core.contracts.errors import Unreachable
from orch_core.contracts.ids import WorkerId, is_server
from orch_core.timeouts import scaled
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.servers.optimizer_state_server import READ, Refusal, StateServer, mistake
from orch_runtime.worker.state.capture import place_like_parameter
from orch_runtime.worker.state.deferred_state import DeferredState, StateGone, StateSource
from orch_runtime.worker.state.packing import copied, unpack
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.script_ends import ABSENCE_S, await_scripts

PATIENCE_S = 1.0  # then the next member is asked. This doubles each time that all have been asked
RETRY_S = 0.005  # the pause before all are asked again, which doubles likewise
MOST_DOUBLINGS = 6
JOINER_S = scaled(5.0)  # a joiner gives up after this long, because members may wait for the file that it has locked


@dataclass(frozen=True, slots=True)
class ScriptPlace:
    """Callbacks that tell how far the script of worker `me` has come.

    `next_step` returns the number of the script's next step. `opened` returns the last step that the script has begun,
    or None if it has not loaded the job's training state yet. These numbers count every collective operation of the
    members, such as an evaluation, and not only training steps.
    """

    me: WorkerId
    next_step: Callable[[], int]
    opened: Callable[[], int | None]
    is_fast_forwarding: Callable[[], bool]
    repeats: Callable[[], bool]  # it is fast-forwarding without the job's state


class StateReader:
    """The part of a worker that fetches optimizer state from other workers for ``optimizer.state_dict()``.

    `server` manages the share of the optimizer state that this worker holds itself.
    """

    def __init__(self, server: StateServer, bridge: ControlBridge, place: ScriptPlace) -> None:
        self._server = server
        self._bridge = bridge
        self._links = bridge.request_links
        self._place = place

    def complete(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Make a result of ``optimizer.state_dict()`` fetch the state that this worker lacks, when it is read."""
        self._server.reach(self._place.next_step())
        if self.defers() and not self._place.repeats():
            fetch = partial(self._whole_state, optimizer)
            check_current = partial(self._check_current, optimizer, self._server.updated_in(optimizer))
            state_dict["state"] = DeferredState(StateSource(fetch, check_current, self._bridge.give_way))
        else:  # state that has moved here is in the order of its arrival
            states = state_dict["state"]
            keys = (key for group in state_dict["param_groups"] for key in group["params"])
            state_dict["state"] = {key: _with_interned_keys(states[key]) for key in keys if key in states}

    def defers(self) -> bool:
        """Return whether ``optimizer.state_dict()`` must fetch some of the state from other workers.

        Such a fetch is allowed only at certain points of the loop. The command `orch check`, which tests a script,
        makes this method return True on every worker, so that all of them enforce that rule.
        """
        return len(self._server.held) < len(self._server.units)

    def await_other_scripts(self) -> None:
        """Wait until the other members' scripts have ended, because they may still read this worker's optimizer state.

        Call this when this worker's script has ended. A worker that holds no optimizer state does not wait.
        """
        self._server.check_reads()
        self._server.reach(self._place.next_step())
        self._server.has_ended = True
        if self._server.held and (others := self._others()):
            self._bridge.tell_now(activity="serves its optimizer state until all scripts have ended")
            await_scripts(self._bridge, others)
        self._links.close()

    def _check_current(self, optimizer: Optimizer, updated_in: int) -> None:
        if self._server.updated_in(optimizer) != updated_in:
            raise mistake(Refusal.PASSED)

    def _whole_state(self, optimizer: Optimizer) -> dict[int, Any]:
        """Return the optimizer's state after its newest update, keyed as in a state dict."""
        server = self._server
        step = self._place.next_step()
        server.note_read(optimizer, step)
        missing = {index for index, unit in enumerate(server.units) if unit.optimizer is optimizer} - server.held
        states = dict(optimizer.state)
        for index, blob in self._fetch(missing, step):
            parameter = server.units[index].parameter
            states[parameter] = _unpacked(blob, parameter)
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        return {
            key: _with_interned_keys(state)
            for key, state in enumerate(map(states.get, parameters))
            if state is not None
        }

    def _fetch(self, units: Collection[int], step: int) -> Iterator[tuple[int, Blob]]:
        """Fetch the optimizer state of the parameters whose indices are in `units`, and yield (index, state) pairs.

        All other members are asked in turn, because a parameter's state can move from one member to another.
        """
        missing = set(units)
        answered_at = time.monotonic()
        for attempt in itertools.count():
            growth = 2 ** min(attempt, MOST_DOUBLINGS)
            for worker in self._others():
                while missing and (states := self._ask(worker, missing, step, PATIENCE_S * growth)):
                    missing.difference_update(states)
                    yield from states.items()
                    answered_at = time.monotonic()
            if not missing:
                return
            self._check_hope(time.monotonic() - answered_at)
            time.sleep(RETRY_S * growth)

    def _others(self) -> list[WorkerId]:
        return sorted(self._links.members.keys() - {self._place.me}, key=lambda worker: (not is_server(worker), worker))

    def _ask(self, worker: WorkerId, units: Collection[int], step: int, patience_s: float) -> dict[int, Blob]:
        request = Blob({"question": READ, "step": step, "units": sorted(units)})
        answer = self._links.ask({worker: request}, patience_s)[worker]
        if not isinstance(answer, Blob):
            return {}
        refusal = answer.header.get("refusal")
        if refusal == Refusal.PASSED:
            raise StateGone("the other workers have already updated the optimizer state of that step")
        if refusal is not None:
            raise mistake(Refusal(refusal))
        return dict(zip(answer.header["units"], Blob(answer.header["states"], answer.tensors).split(), strict=True))

    def _check_hope(self, waited_s: float) -> None:
        """Raise an error if this worker should stop waiting for optimizer state from other workers.

        A member waits without limit during training: if the state is lost, the next view change ends its process. In
        two cases no view change will help, so a timeout applies. A joiner gets StateGone, and a member whose training
        has ended gets Unreachable.
        """
        with self._bridge as stepper:
            is_joiner = stepper.plan is None or self._place.is_fast_forwarding()
            has_ended = stepper.ended and stepper.plan is not None  # holders wait only for members
        if has_ended and self._bridge.unexcused_s(waited_s) > ABSENCE_S:
            raise Unreachable(
                "optimizer.state_dict(): all holders of a part of the state have gone after the end of training: run "
                "the job again with --resume, which runs the rest of the script from the final checkpoint"
            )
        if is_joiner and not has_ended and waited_s > JOINER_S:
            raise StateGone("no other worker provides the optimizer state of that step")


def _unpacked(blob: Blob, parameter: Tensor) -> Any:
    """Deserialize the optimizer state of `parameter` from `blob`, which another worker has sent.

    The tensors stay on the CPU, because the device may have no room for the state of all parameters.
    """
    _, _, packed = blob.header
    state = unpack(packed, list(blob.tensors))
    return place_like_parameter(state, parameter, counts_there=False) if parameter.is_cpu else copied(state)


def _with_interned_keys(state: dict[Any, Any]) -> dict[Any, Any]:
    """Return `state` with its string keys interned, as they are in a state that the optimizer has built itself.

    Pickle's output depends on whether equal strings are the same object. Without interning, a state received from
    another worker would be saved with different bytes.
    """
    if all(type(key) is not str or sys.intern(key) is key for key in state):
        return state
    return {sys.intern(key) if type(key) is str else key: value for key, value in state.items()}
