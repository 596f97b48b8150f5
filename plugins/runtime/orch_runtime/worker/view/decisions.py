"""Values that a job chooses once before training and that all workers then use, such as an output folder's name.

The leader stores these *decisions* (`protocol/leader/decisions.py`). Those that must survive a restart are also saved
in every checkpoint's metadata, from which a resumed job inherits them.

A job counts as a new experiment if it is resumed with different script arguments, or from a checkpoint that is not the
newest. It then decides anew, so that it does not write into the old experiment's folders and tracker logs.
"""

import functools
import json
import os
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from itertools import starmap
from typing import Any, Final, cast

from orch_core.contracts.errors import LoopError
from orch_core.timeouts import scaled
from orch_runtime.local import known_secrets
from orch_runtime.protocol.checkpoint.manifest_types import DecisionEntries, Manifest, RunMetadata
from orch_runtime.protocol.leader.decisions import DOUBT, FLAW, RUN_WARNING, WARNING, is_warning
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.control_bridge import ControlBridge

SETUP: Final = "setup"  # the key of the decisions in a manifest
PROGRAM_PREFIX = "@"  # the prefix of decisions that are valid for one version of the code and the arguments in one run
STATE_PREFIX = "#"  # the prefix of decisions that describe the training state, which every resumed job inherits
FILES_OF = "files of "  # followed by the name of a flaw
FINDINGS = DOUBT, FLAW, FILES_OF
FLAWS_KEPT = 4
FLAW_DELIVERY_S = 60.0  # enough for an election
WARNINGS_KEPT = 30  # for the summary; further ones are only printed
WARNING_LENGTH = 1000
DELIVERY_S = scaled(5.0)  # the longest wait for the leader to commit a warning


class Decisions:
    """A worker's interface for proposing and reading the JSON values on which all workers of a job must agree.

    Args:
        run_metadata: The metadata that the job writes into its checkpoints, such as the script's arguments.
        read_origin: A function that returns a pair: the metadata of the checkpoint from which the job has resumed, and
            whether that was a rollback. It returns None if this worker can read no such checkpoint.
    """

    def __init__(
        self,
        setting: WorkerSettings,
        bridge: ControlBridge,
        run_metadata: RunMetadata,
        read_origin: Callable[[], tuple[Manifest, bool] | None],
    ) -> None:
        self._setting = setting
        self._bridge = bridge
        self._run_metadata = run_metadata
        self._read_origin = read_origin
        self._is_local = setting.alone or setting.spec.procs_per_worker > 1
        self._warned: set[str] = set()
        self._handed_down: dict[str, str] = {}

    @property
    def began_at(self) -> float:
        """The Unix time at which this training was first started.

        A resumed job inherits the value if it continues the same experiment, so it can serve as the experiment's id.
        """
        return float(self._inherited["began_at"])

    @property
    def is_from_earlier_release(self) -> bool:
        """Whether the job began under orch 0.1.1 or earlier, and so must keep forming batches as that release did."""
        return bool(self._inherited["earlier_release"])

    @property
    def program(self) -> str:
        """A digest of the script's code and arguments, which changes when the user edits them."""
        return f"{self._of_program('')}{self._run_metadata.get('source')}"

    def get(self, name: str) -> Any:
        """Return the value on which the workers have agreed for `name`, or None if there is none yet.

        This includes values that a resumed job has inherited from its checkpoint.
        """
        return _decoded(self._inherited["decisions"].get(name) or self._known.get(name, "null"))

    def decide[T](self, name: str, value: T) -> T:
        """Agree with all workers on a value for `name`, and return it.

        This worker proposes `value`, and the first proposal wins. The result is saved in checkpoints.
        """
        inherited = self._inherited["decisions"].get(name)
        return self._settle(name, value) if inherited is None else cast(T, _decoded(inherited))

    def decide_at_first_start[T](self, name: str, value: T, earlier: T) -> T:
        """Agree with all workers on a permanent value for `name`, and return it.

        In a new job, this worker proposes `value`. A resumed job keeps the value in its checkpoint, even if the
        script's arguments have changed. `earlier` is the fallback value for a checkpoint that has no entry for `name`.
        """
        return self.decide(STATE_PREFIX + name, earlier if self._inherited.get("is_resumed") else value)

    def decide_for_run[T](self, name: str, value: T) -> T:
        """Agree with all workers on a value for `name` that is not saved in checkpoints, and return it.

        This worker proposes `value`, and the first proposal wins. A resumed job chooses again.
        """
        self._bridge.job_runs()  # waits for the first cluster state
        return self._settle(self._of_program(name), value)

    def inherited_names(self) -> list[str]:
        """Return the names of the values that the workers agreed on before the job was resumed.

        Values that were chosen between the same two restarts are listed in the order in which they were chosen.
        """
        return [*self._inherited["decisions"]]

    def follow_main[T](self, name: str, value: T) -> T:
        """Let the main worker (`w0`) choose the value of `name` for all workers, and return that value.

        The main worker proposes its `value`, and the others wait. They propose their own only if the main worker
        reaches its training loop without a proposal. The first proposal wins.

        The value is chosen again after `orch update` or a resume, because the user may have changed the code or
        arguments from which it is computed.
        """
        name = self._of_program(name)
        bridge = self._bridge
        if self._setting.place and not self._is_local:
            bridge.job_runs()
            bridge.wait_until(lambda: name in bridge.decided or not bridge.main_prepares)
        return self._settle(name, value)

    def hand_down[T](self, name: str, value: T, update: Callable[[T], T]) -> T:
        """Let the main worker choose the value of `name` as `follow_main` does, and save it in checkpoints.

        A new job uses `value`. After `orch update` or a resume, it uses the result of calling `update` with the value
        that the job has had so far, because only the caller can tell which parts of it the user has changed.
        """
        earlier = self._earlier_value(name)
        is_open = self._of_program(name) not in self._known
        proposal = update(earlier) if is_open and earlier is not None else value
        # None stands for the earlier value, so that a large one is not in the cluster state twice.
        chosen = self.follow_main(name, None if proposal == earlier else proposal)
        result = earlier if chosen is None else chosen
        self._handed_down[STATE_PREFIX + name] = _encoded(result)
        return cast(T, result)

    def _earlier_value(self, name: str) -> Any:
        """Return what `hand_down` has chosen for `name` before the present code and arguments, or None."""
        value = self.get(STATE_PREFIX + name)
        for key, text in self._known.items():
            if key == self._of_program(name):
                break
            if key.startswith(PROGRAM_PREFIX) and key.endswith(f" {name}") and text != "null":
                value = _decoded(text)
        return value

    def record(self, name: str, value: object) -> None:
        """Propose that all workers use `value` for `name`, and return without waiting for the leader's answer."""
        self._bridge.add_decisions({name: _encoded(value)}, are_final=False)
        if not self._is_local:
            self._bridge.wake()

    def is_recorded(self, name: str) -> bool:
        """Return whether this worker knows of a value that any worker of this run has given to `record` for `name`."""
        return name in self._known

    def warn(self, text: str, *, is_lasting: bool = True, is_doubt: bool = False) -> None:
        """Print the warning `text` and send it to the leader, unless the same warning was given before.

        The call waits a few seconds at most for the leader to store the warning. If `is_lasting` is true, a job that
        resumes from a later checkpoint inherits the warning. With `is_doubt`, the job no longer counts as bit-exact.
        """
        text = known_secrets.redact(text)
        if is_doubt and not any(known.startswith(DOUBT) for known in self._known):
            self.record(DOUBT + text[:WARNING_LENGTH], True)
        name = (WARNING if is_lasting else RUN_WARNING) + text[:WARNING_LENGTH]
        if name in self._known or text in self._warned:
            return
        self._warned.add(text)
        print(f"orch: {text}", file=sys.stderr, flush=True)
        earlier = [*filter(is_warning, self._known)]
        if len(earlier) >= WARNINGS_KEPT:
            name = f"{WARNING}the workers' output has further warnings"
        has_no_leader = any(warning not in self._bridge.decided for warning in earlier)
        self.record(name, True)
        if not (self._is_local or has_no_leader):
            self._bridge.await_decision(name, DELIVERY_S)

    def fail_at_end(self, text: str, files: Sequence[str] = ()) -> None:
        """Report the wrong or missing output that `text` describes. The job finishes its training, and then fails.

        A job that resumes from a later checkpoint inherits the error, unless the user has corrected the `files`. Raises
        LoopError if no leader records the error, because the job could otherwise end with exit code 0.
        """
        name = FLAW + known_secrets.redact(text)[:WARNING_LENGTH]
        if name in self._known:
            return
        print(
            f"orch: training continues, but the job will fail: {name.removeprefix(FLAW)}", file=sys.stderr, flush=True
        )
        if sum(known.startswith(FLAW) for known in self._known) < FLAWS_KEPT:
            if files:
                self.record(FILES_OF + name, {path: _beginning(path) for path in files})
            self.record(name, self._setting.worker)
            if not self._is_local:
                self._bridge.await_decision(name, FLAW_DELIVERY_S)
                if name not in self._bridge.decided:
                    raise LoopError(name.removeprefix(FLAW))

    def for_manifest(self) -> DecisionEntries:
        """Return the values that the workers have agreed on, as checkpoint metadata for a resumed job to inherit."""
        if "_inherited" not in vars(self):  # the script uses no framework, and passes on only what is wrong
            findings = {name: text for name, text in self._known.items() if name.startswith(FINDINGS)}
            return {SETUP: self._of_new_job() | {"decisions": findings}} if findings else {}
        lasting = {name: text for name, text in self._known.items() if name != SETUP and name[0] != PROGRAM_PREFIX}
        return {SETUP: {**self._inherited, "decisions": lasting | self._inherited["decisions"] | self._handed_down}}

    def inherit_findings(self, origin: Manifest | None) -> None:
        """Take over the errors and doubts of the checkpoint `origin`, from which this run continues."""
        if origin is not None and SETUP in origin:
            for name, text in _without_corrected_flaws(origin[SETUP]["decisions"], self._setting.started_at).items():
                if name.startswith(FINDINGS):
                    self.record(name, _decoded(text))

    def _of_new_job(self) -> dict[str, Any]:
        return {"began_at": self._setting.started_at, "earlier_release": False, "decisions": {}}

    def _of_program(self, name: str) -> str:
        return f"{PROGRAM_PREFIX}{self._run_metadata['args']}{self._run_metadata.get('code', '')[:8]} {name}"

    @property
    def _known(self) -> Mapping[str, str]:
        return self._bridge.read().status.decisions

    def _settle[T](self, name: str, value: T) -> T:
        self.record(name, value)
        if not self._is_local:
            self._bridge.wait_until(lambda: name in self._bridge.decided)
        decode = json.loads if name == SETUP else _decoded  # the inherited decisions go into checkpoints again
        return cast(T, decode(self._known[name]))

    @functools.cached_property
    def _inherited(self) -> Mapping[str, Any]:
        new = self._of_new_job()
        self._bridge.job_runs()  # waits for the first cluster state
        if SETUP in self._known:
            return self._settle(SETUP, new)
        if (origin := self._read_origin()) is None:
            if self._setting.spec.resume and self._setting.place and not self._is_local:  # another host may have it
                self._bridge.wait_until(lambda: SETUP in self._bridge.decided or not self._bridge.main_prepares)
            return self._settle(SETUP, new)
        manifest, goes_back = origin
        before: dict[str, Any] = manifest.get(SETUP, new | {"earlier_release": True})
        before = before | {"decisions": _without_corrected_flaws(before["decisions"], self._setting.started_at)}
        for name, text in before["decisions"].items():
            if name.startswith((WARNING, *FINDINGS)):  # it still applies to the state that this run has started from
                self.record(name, _decoded(text))
        new["decisions"] = {name: text for name, text in before["decisions"].items() if name.startswith(STATE_PREFIX)}
        continues = manifest.get("args") == self._run_metadata["args"] and not goes_back
        inherited = before if continues else new | {"earlier_release": before["earlier_release"]}
        return self._settle(SETUP, inherited | {"is_resumed": True})


def _without_corrected_flaws(decisions: Mapping[str, str], started_at: float) -> dict[str, str]:
    """Return the `decisions` of a checkpoint, except for errors about logs that the user has edited since.

    The script only appends to them. But its set-up may empty them for a moment after the run has `started_at`.
    """

    def is_edited(path: str, earlier: list[int]) -> bool:
        return os.path.exists(path) and os.path.getmtime(path) < started_at and _beginning(path, earlier[0]) != earlier

    files = {name: _decoded(text) for name, text in decisions.items() if name.startswith(FILES_OF)}
    corrected = {name for name, of_flaw in files.items() if all(starmap(is_edited, of_flaw.items()))}
    return {name: text for name, text in decisions.items() if corrected.isdisjoint((name, FILES_OF + name))}


def _beginning(path: str, size: int = -1) -> list[int]:
    """Return the length and the checksum of a file's first `size` bytes, by default all."""
    with open(path, "rb") as file:
        content = file.read(size)
    return [len(content), zlib.crc32(content)]


def _encoded(value: object) -> str:
    """Return a decision's `value` as JSON without secrets, such as the login in a checkpoint's URL."""
    return known_secrets.inherited().conceal(json.dumps(value), with_weak=False)


def _decoded(text: str) -> Any:
    return json.loads(known_secrets.inherited().reveal(text))
