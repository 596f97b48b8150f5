"""Random histories of a job, in which the real code for choosing and deleting must agree with an independent model.

The model is a tree of states with parent pointers. It never parses a name, a manifest or a record: of the store it sees
only which keys exist. ``ORCH_TEST_INTENSITY=high`` runs 10,000 histories.
"""

import random
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import CodeVersion, JobSpec
from orch_runtime.checkpoints import doubts, exports, manifests, runs, starts, tensor_pool
from orch_runtime.frontend.resume import start_record
from orch_runtime.frontend.resume.find_checkpoints import StoredRuns, first
from orch_runtime.protocol.checkpoint import ancestry
from orch_runtime.protocol.checkpoint.names import name_of, run_id
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.worker.checkpoint.cleanup import CheckpointCleanup
from orch_testing.checkpoint import MemoryStore, write_empty
from tests.support.intensity import by_intensity

HISTORIES, PARTS, ACTIONS = by_intensity(100, high=10_000), 4, 30


class Crash(BaseException):
    """The death of all processes."""


class FaultyStore(MemoryStore):
    """A store that raises `fault` in place of the call after `calls_left` more."""

    calls_left, fault = -1, None

    def __getattribute__(self, name):
        if name in ("put", "put_if_absent", "get", "list", "delete"):
            self.calls_left -= 1
            if self.calls_left == -1:
                raise self.fault
        return super().__getattribute__(name)


@dataclass(eq=False)
class State:
    name: str
    parent: State | None
    step: int
    loss: float
    is_final: bool
    args: str
    in_doubt: bool = False
    is_copy: bool = False
    was_named: bool = False

    def path(self):
        return [*(self.parent.path() if self.parent else ()), self]


@dataclass(eq=False)
class Training:
    args: str
    tip: State | None = None
    is_resumed: bool = False
    states: list = field(default_factory=list)


class History:
    def __init__(self, seed):
        self.random, self.store, self.log = random.Random(seed), FaultyStore(), []
        self.rule = Rule(self.random.choice([1, 1, 2, 3]), self.random.choice([0, 2]), Metric.of("loss"))
        self.clock, self.location, self.running = 1000, "/store", None
        self.trainings, self.foreign = [], set()  # the training that was started last is the last

    # ---------------------------------------------------------------- the model

    def present(self):
        states = (state for training in self.trainings for state in training.states)
        return [state for state in states if f"{state.name}/manifest.json" in self.store.objects]

    def line(self, training, among=None):
        among = self.present() if among is None else among
        return [state for state in training.tip.path() if state in among and not state.in_doubt]

    def expected(self):
        """Return the training that a resume must continue."""
        *earlier, chosen = self.trainings
        newest = chosen
        for training in () if newest.is_resumed else reversed(earlier):
            line = self.line(training)
            if line and line[-1].is_final:
                break
            if line and training.args == newest.args and all(line[-1].step > one.step for one in self.line(chosen)):
                chosen = training
        return chosen

    def becomes_newest(self, training):
        self.trainings = [*(other for other in self.trainings if other is not training), training]

    def check_kept(self, before, training):
        """Check that an action of `training` has deleted nothing that is needed."""
        assert self.foreign <= self.store.objects.keys(), "a foreign file is deleted"
        now = self.present()
        for state in (state for state in before if state not in now):
            line = self.line(training, [*before, *now])
            agreed = [one for one in line if one.step <= self.agreed_at]
            assert state in training.states, "another training's checkpoint is deleted"
            assert not state.is_copy, "a copy is deleted"
            assert state not in (*line[-self.rule.last :], *agreed[-1:]), "a recent checkpoint is deleted"
            assert state not in (best_of(line), best_of(agreed)), "the best is deleted"
            assert not state.is_final or (state in line and not state.was_named), "a final checkpoint is deleted"
            assert state.in_doubt or state.step < training.tip.step, "a checkpoint that is ahead is deleted"
        assert all(f"{state.name}/part-0-of-1.safetensors" in self.store.objects for state in now)

    def check_choice(self):
        stored, line = self.stored(), self.line(self.expected()) if self.trainings else []
        doubted = {name for name, entry in stored.runs.entries.items() if entry.trust == "in doubt"}
        assert doubted == {state.name for state in self.present() if state.in_doubt}, "the doubts differ"
        if line:
            assert first([stored]).names[-1] == line[-1].name, "the job resumes from another checkpoint"
            assert stored.runs.find("best") == best_of(line).name, "another checkpoint is the best"
        elif self.trainings:
            with pytest.raises(ConfigurationError):
                first([stored])

    # ---------------------------------------------------------------- a running job

    def begin(self, training, origins):
        self.running, self.origins, self.view, self.returns = training, origins, 1, ()
        self.step = self.agreed_at = training.tip.step if training.tip else 0
        self.own = []
        self.cleanup = CheckpointCleanup(self.store, self.rule, self.record, lambda: self.agreed_at)
        starts.write(self.store, self.record())

    def spec(self, args):
        return JobSpec(
            "job", script="train.py", args=(args,), checkpoint=self.location, keep_best="loss", code=CodeVersion("same")
        )

    def facts(self):
        return starts.run_metadata_of(self.spec(self.args), self.clock)

    def record(self):
        start = starts.start_of(run_id(self.clock), self.facts(), self.origins)
        return replace(start, generation=len(self.returns), returns=self.returns)

    def stored(self):
        return StoredRuns("job", self.location, runs.read(self.store), self.store)

    def save(self, *, is_final=False):
        self.step += self.random.randint(1, 5)
        training = self.running
        state = State(
            name_of(self.clock, self.step, self.view),
            training.tip,
            self.step,
            self.random.random(),
            is_final,
            self.args,
        )
        self.cleanup.tidy(state.name, begins=True)
        facts, header = self.facts(), {"origins": self.origins, "over": "steps" * is_final}
        write_empty(
            self.store,
            facts.pop("started_at"),
            self.step,
            header,
            view=self.view,
            measured={"loss": state.loss},
            **facts,
        )
        training.tip, training.args = state, self.args
        training.states.append(state)
        self.own.append(state)
        self.becomes_newest(training)
        self.running = None if is_final else training
        self.agreed_at = self.random.choice([self.agreed_at, self.step])
        self.cleanup.tidy(state.name)
        assert len({*self.own} & {*self.present()}) <= self.rule.last + self.rule.older + 3, "too many are kept"

    def finish(self):
        self.save(is_final=True)

    def stop(self):
        self.running = None

    def update(self):
        self.save()
        self.agreed_at, training, self.running = self.step, self.running, None
        self.args = f"updated at {self.step} of {self.clock}"
        self.next_generation(training)
        training.args = self.args

    def roll_back(self):
        training, self.running = self.running, None
        doubts.mark(self.store, run_id(self.clock), self.agreed_at, self.view)
        for state in self.own:
            state.in_doubt |= state.step > self.agreed_at
        if line := training.tip and self.line(training):
            training.tip, self.step = line[-1], line[-1].step
            self.next_generation(training)

    def next_generation(self, training):
        self.returns, self.view = (*self.returns, (self.step, self.view)), self.view + 1
        starts.write(self.store, self.record())
        self.running = training

    # ---------------------------------------------------------------- the user

    def start(self):
        self.clock, self.args = self.clock + 1, self.random.choice("ab")
        self.begin(Training(self.args), ())

    def resume(self, state=None):
        if (resumed := first([self.stored()], state and state.name)) is None:
            assert not self.trainings, "a store with checkpoints looks empty"
            return
        training = next(one for one in self.trainings if state in one.states) if state else self.expected()
        self.clock, self.args = self.clock + 1, training.args
        tip = state or self.line(training)[-1]
        assert resumed.names[-1] == tip.name, "the job resumes from another checkpoint"
        start_record.write(self.store, self.spec(self.args), self.clock, resumed)
        if (
            starts.key_of(record := starts.start_of(run_id(self.clock), self.facts(), resumed.origins))
            not in self.store.objects
        ):
            starts.write(self.store, record)  # no call that can fail may lie between the record and the model's change
        training.tip, training.is_resumed, tip.was_named = tip, True, tip.was_named or state is not None
        self.becomes_newest(training)
        self.begin(training, resumed.origins)

    def go_back(self):
        if good := [state for state in self.present() if not state.in_doubt]:
            self.resume(self.random.choice(good))

    def move(self):
        self.location += "-moved"
        for state in self.present():
            state.is_copy = True

    def use_a_backup(self):
        """Copy a checkpoint, lose the store, and put the copy in its place."""
        if self.trainings and self.trainings[-1].tip in (self.trainings[-1].states[-1:]):
            training, backup = self.trainings[-1], FaultyStore()
            exports.copy(self.store, training.tip.name, backup, lambda _: None)
            self.store, self.trainings, self.foreign, training.tip.is_copy = backup, [training], set(), True
            training.states, training.args = [training.tip], training.tip.args

    def add_a_foreign_file(self):
        name = self.random.choice([*(state.name for state in self.present()), "plots"])
        key = self.random.choice(
            [
                f"{name}/model.safetensors",
                f"{name}.bak/manifest.json",
                f"backup/job/{name}/manifest.json",
                "tensors/mine",
            ]
        )
        self.store.objects[key] = self.store.objects.get(f"{name}/manifest.json", b"mine")
        self.foreign.add(key)

    def run(self):
        while_running = [*[self.save] * 6, self.finish, self.stop, self.stop, self.update, self.roll_back]
        after_an_end = [*[self.start, self.resume, self.go_back, self.go_back] * 2, self.move, self.use_a_backup]
        for _ in range(ACTIONS):
            action = self.random.choice([*(while_running if self.running else after_an_end), self.add_a_foreign_file])
            store, before, training = self.store, self.present(), self.running
            if self.random.random() < 0.3:
                store.calls_left, store.fault = self.random.randrange(12), self.random.choice([Crash(), OSError()])
            self.log.append((action.__name__, max(-1, store.calls_left)))
            try:
                with suppress(OSError, ConfigurationError):
                    action()
            except Crash:
                self.running = None
            store.calls_left = -1
            self.check_kept(before if store is self.store else [], training)
            self.check_choice()


def best_of(states):
    return min(states, key=lambda state: state.loss, default=None)


@pytest.fixture(autouse=True)
def _one_request_at_a_time(monkeypatch):
    for module in (manifests, runs, tensor_pool):
        monkeypatch.setattr(module, "for_each", lambda act, items: [*map(act, items)])


def check(seeds):
    for seed in seeds:
        history = History(seed)
        try:
            history.run()
        except BaseException as error:
            error.add_note(f"seed {seed}: {history.log}")
            raise


@pytest.mark.timeout(by_intensity(400, high=1800))
@pytest.mark.parametrize("part", range(PARTS))
def test_random_job_histories_never_delete_or_resume_from_the_wrong_checkpoint(part):
    check(range(part, HISTORIES, PARTS))


@pytest.mark.parametrize(
    ("owner", "name", "fault", "complaint"),
    [
        (manifests, "is_own", lambda key: "-step-" in key[:20] and ".bak" not in key, "a foreign file is deleted"),
        (ancestry.Runs, "_results", lambda *_: set(), "a final checkpoint is deleted"),
        (ancestry, "_is_copy", lambda *_: False, "a copy is deleted"),
        (starts, "is_record", lambda _: False, "resumes from another checkpoint"),
        (ancestry.Runs, "_is_usable", lambda *_: True, "resumes from another checkpoint|DID NOT RAISE"),
    ],
)
def test_random_job_histories_expose_each_bug_injected_into_checkpoint_selection_and_deletion(
    monkeypatch, owner, name, fault, complaint
):
    monkeypatch.setattr(owner, name, fault)
    with pytest.raises((AssertionError, pytest.fail.Exception), match=complaint):
        check(range(500))
