"""The runs that a check makes and its verdict, for a script that is simulated."""

import json
from dataclasses import replace

import pytest

from orch_check import check_procedure, report
from orch_check.isolation import Sandbox
from orch_check.probe import interventions
from orch_check.rehearsal import Options
from orch_check.sandboxed_run import Outcome, SandboxError, Setup
from orch_check.trace_files import ENDED_EARLY, FRAMEWORK, HELD_AT_END, Step, Trace
from orch_check.written_files import Content

LR = "lr of group 0 (optimizer)"
EPOCH = 12
FAILURE = "it ended with exit code 1"


class Simulation:
    """A runner for a correct script with three epochs. `changes` maps a kind of run to a function of its outcome."""

    def __init__(self, options, changes):
        self.setup = Setup(("train.py",), (), 0, Sandbox("overlay", False), 1.0)
        self.options = options
        self.changes = changes
        self.orders = {}

    def run(self, name, *, workers, **orders):
        steps = [step(number, on_orch=workers) for number in range(1, 3 * EPOCH + 1)]
        limit = orders["hold_at"][0] - 1 if orders.get("hold_at") else orders.get("steps")
        trace = Trace(steps, {"saved": 20, FRAMEWORK: 0}).first(limit or len(steps))
        kind = "calm" if workers else "control" if "plain" in self.orders else "plain"
        traces = {"w0.1": trace, "w1.1": trace} if workers else {"plain": trace}
        if after := orders.get("kill_after") or orders.get("stop_after"):
            kind, successor = ("kill", "w0.3") if "kill_after" in orders else ("resume", "w0.1.resumed")
            traces = {"w0.1": Trace(trace.steps[:after], trace.facts), successor: Trace(trace.steps[after:])}
        self.orders[kind] = orders
        outcome = Outcome(traces, files={"log.csv": Content(rows=3)})
        return self.changes.get(kind, lambda same: same)(outcome)


def step(number, *, on_orch):
    plain = Step((-1, number), ["w"], [[1.0]], [[float(number)]], [[0.0]], {LR: 0.1, "loss (run.log)": 1.0})
    if on_orch:
        return replace(plain, position=(number, 0), epoch=(number - 1) // EPOCH, samples=8 * number)
    return replace(plain, batches=[4, 4])


def check(options=None, **changes):
    """Return the JSON report of a simulated check, with the instructions of each kind of run under "orders"."""
    runner = Simulation(options or Options(), changes)
    result = check_procedure.perform(runner)
    return json.loads(report.as_json(result)) | {"orders": runner.orders, "text": report.as_text(result)}


def with_outcome(**fields):
    return lambda outcome: replace(outcome, **fields)


def with_traces(change):
    return lambda outcome: replace(outcome, traces={name: change(trace) for name, trace in outcome.traces.items()})


def with_steps(since, **fields):
    def change(trace):
        return replace(
            trace, steps=[replace(old, **fields) if max(old.position) >= since else old for old in trace.steps]
        )

    return with_traces(change)


def kinds(shown):
    return [finding["kind"] for finding in shown["findings"]]


def test_a_correct_script_is_interrupted_after_its_save_and_passes_a_strict_check():
    shown = check(Options(strict=True))
    assert (shown["verdict"], shown["killed_after"], shown["stopped_after"]) == ("passed", 21, 21)
    assert {stage["status"] for stage in shown["stages"].values()} == {"verified"}
    assert [*shown["orders"]] == ["plain", "calm", "kill", "resume"]


def test_the_kill_prefers_a_step_in_which_the_framework_logs():
    assert check(calm=with_steps(23, logged={"loss (Trainer)": 1.0}))["killed_after"] == 23


@pytest.mark.parametrize(("strict", "code", "verdict"), [(False, 0, "passed_in_part"), (True, 2, None)])
def test_a_check_of_chosen_steps_fails_for_what_was_not_reached_only_if_it_is_strict(strict, code, verdict):
    shown = check(Options(steps=10, strict=strict))
    assert (shown["exit_code"], shown["verdict"], shown["steps"]) == (code, verdict, 10)
    assert shown["not_reached"] == ["epoch", "save", "end", "files"]


def test_without_a_safe_sandbox_no_job_makes_the_last_step_but_one_is_stopped_and_resumed():
    held = with_traces(lambda trace: replace(trace.first(8), facts={HELD_AT_END: 8}))
    shown = check(Options(runs_end=False), plain=held)
    assert (shown["exit_code"], shown["orders"]["calm"], shown["orders"]["kill"]["hold_at"]) == (
        2,
        {"steps": 7},
        (8, 0),
    )
    assert (shown["orders"]["resume"]["hold_at"], shown["stages"]["resume"]["status"]) == ((8, 0), "verified")
    assert "--allow-end" in shown["stages"]["end"]["detail"]
    assert "has not reached the end of an epoch and the script's files" in shown["error"]["message"]


def test_all_runs_end_where_the_reference_run_was_ended():
    ended = with_traces(lambda trace: replace(trace, facts={ENDED_EARLY: 36}))
    orders = check(plain=ended, calm=ended)["orders"]
    assert (orders["calm"], orders["kill"]["end_at"], orders["resume"]["end_at"]) == (
        {"end_after": 36},
        (36, 0),
        (36, 0),
    )


@pytest.mark.parametrize(
    ("files", "code"), [({}, 2), ({"log.csv": Content(rows=3)}, 2), ({"weights.npz": Content(frozenset([1]))}, 0)]
)
def test_a_training_that_was_ended_early_passes_only_if_the_script_has_saved(files, code):
    def ended(outcome):
        return replace(with_traces(lambda trace: replace(trace, facts={ENDED_EARLY: 36}))(outcome), files=files)

    shown = check(plain=ended, calm=ended, kill=ended, resume=ended)
    assert (shown["exit_code"], "files" in shown["not_reached"]) == (code, code == 2)


@pytest.mark.parametrize(
    ("facts", "output", "code"), [({ENDED_EARLY: 36}, "KeyError", 2), ({}, "URLError", 2), ({}, "KeyError", 3)]
)
def test_the_script_is_not_blamed_for_an_end_that_the_check_has_broken(facts, output, code):
    with_facts = with_traces(lambda trace: replace(trace, facts=facts))
    shown = check(plain=lambda outcome: replace(with_facts(outcome), failure=FAILURE, error=output))
    assert shown["exit_code"] == code
    assert "end" in shown["not_reached"]


@pytest.mark.parametrize(
    ("changes", "kind", "words"),
    [
        ({"calm": with_outcome(failure=FAILURE)}, "end", "after its last step"),
        (
            {"plain": with_outcome(files={"a": Content()}), "control": with_outcome(files={"a": Content()})},
            "end",
            "a is",
        ),
        ({"kill": with_outcome(failure=FAILURE)}, "kill", "only with the kill"),
        ({"resume": with_steps(22, logged={LR: 0.0})}, "resume", f"step 22, {LR}"),
        ({"resume": with_steps(22, samples=1)}, "resume", "1 so far instead of 176"),
        ({"resume": with_outcome(files={"log.csv": Content(rows=2)})}, "resume", "2 rows instead of 3"),
        ({"resume": with_outcome(stop_error="no best model")}, "resume", "no best model"),
        ({"plain": with_steps(1, batches=[16])}, "shards", "8 instead of 16"),
        (
            {"plain": with_steps(30, gradients=[[2.0]]), "control": with_steps(30, gradients=[[2.0]])},
            "shards",
            "step 30",
        ),
    ],
)
def test_a_fault_is_found_and_a_framework_script_gets_no_remedy_of_the_training_api(changes, kind, words):
    shown = check(**changes)
    assert (shown["exit_code"], kinds(shown)) == (1, [kind])
    assert words in shown["text"]
    assert "run." not in shown["findings"][0]["remedy"]


LABELS = ["the optimizer's momentum in group 0", "the buffer scale", "the gradient of w", "the parameter w"]


@pytest.mark.parametrize("run", ["kill", "resume"])
@pytest.mark.parametrize(
    ("checksums", "effect", "first"),
    [
        ([1, 0, 0, 1], with_steps(25, weights=[[0.0]]), (LABELS[0], 25)),
        ([0, 1, 0, 0], with_steps(27, gradients=[[2.0]]), (LABELS[1], 25)),
        ([0, 1, 0, 0], with_outcome(files={}), (LABELS[1], 25)),
        ([0, 0, 0, 1], with_steps(25, weights=[[0.0]]), (LABELS[3], 25)),
        ([0, 0, 1, 1], with_steps(24, logged={"loss (run.log)": 2.0}), ("loss (run.log)", 24)),
    ],
)
def test_a_finding_begins_with_the_state_that_differs_first(run, checksums, effect, first):
    usual = with_steps(1, labels=LABELS, checksums=[0, 0, 0, 0])
    changed = with_steps(25, checksums=checksums)
    shown = check(calm=usual, **{run: lambda job: effect(changed(usual(job)))})
    (finding,) = shown["findings"]
    assert (finding["differences"][0]["quantity"], finding["differences"][0]["step"]) == first
    assert shown["text"].splitlines()[1].startswith(f"  step {first[1]}, {first[0]}: ")


@pytest.mark.parametrize("run", ["plain", "calm", "kill", "resume"])
def test_a_write_that_the_sandbox_refuses_in_any_run_is_no_finding(run):
    def refuse(outcome):
        raise SandboxError("it cannot redirect /scratch/out", "OSError")

    shown = check(**{run: refuse})
    assert (shown["exit_code"], kinds(shown), shown["error"]["message"]) == (2, [], "it cannot redirect /scratch/out")


@pytest.mark.parametrize(
    ("error", "hint"),
    [
        ("MemoryError", ""),
        ("urllib.error.URLError: <urlopen error [Errno -3]>", "--allow-network"),
        ("OfflineModeIsEnabled: Cannot reach it\nLocalEntryNotFoundError: An error happened", "fill the cache"),
    ],
)
def test_a_hint_appears_only_if_it_fits_the_error(error, hint):
    shown = check(plain=lambda _: Outcome({}, FAILURE, "an earlier ConnectionError", error=error))
    given = shown["error"]["message"].partition(f"{FAILURE}.")[2]
    assert (shown["exit_code"], bool(given), hint in given) == (3, bool(hint), True)
    assert ("--allow-network" in given) == (hint == "--allow-network")


@pytest.mark.parametrize("run", ["calm", "kill", "resume"])
def test_the_finding_for_a_failed_job_quotes_the_jobs_own_error(run):
    error = "the states of w1.1 and w0.2 differ in scale"
    (finding,) = check(**{run: with_outcome(failure=FAILURE, job_error=error)})["findings"]
    assert error in finding["cause"]


def test_a_learning_rate_is_compared_after_the_weights_have_drifted_apart():
    drifting = with_steps(15, gradients=[[1.01]])
    assert "until step 14" in check(plain=drifting)["stages"]["values"]["detail"]

    def changed(outcome):
        return with_steps(30, logged={LR: 0.2})(drifting(outcome))

    (finding,) = check(plain=changed, control=changed)["findings"]
    assert [(found["quantity"], found["step"]) for found in finding["differences"]] == [(LR, 30)]


def test_a_number_of_steps_that_varies_without_orch_is_no_finding():
    shorter = with_traces(lambda trace: replace(trace, steps=trace.steps[:24]))
    assert check(plain=shorter)["stages"]["schedule"]["status"] == "not_compared"
    assert kinds(check(plain=shorter, control=shorter)) == ["shards"]


def test_inexact_jobs_may_drift_apart_and_get_an_early_kill_too():
    shown = check(
        kill=lambda outcome: with_steps(15, gradients=[[1.1]])(with_steps(1, gradients=[[1 + 1e-7]])(outcome))
    )
    assert (shown["verdict"], shown["killed_after"], shown["orders"]["kill"]["kill_after"]) == ("passed_in_part", 21, 4)


def test_files_are_not_verified_if_a_resume_has_spread_them_with_a_warning():
    model = Content(frozenset([1]))
    usual = with_outcome(files={"10-00-00/m.pt": model})
    spread = with_outcome(files={"10-00-30/m.pt": model, "10-00-50/m.pt": model}, warnings=("10-00-30 is outdated",))
    shown = check(plain=usual, calm=usual, kill=usual, resume=spread)
    assert (shown["verdict"], shown["stages"]["files"]["status"]) == ("passed_in_part", "not_compared")


def test_warnings_and_idle_workers_are_reported_but_do_not_fail():
    def idle(outcome):
        return replace(
            outcome, traces=with_steps(1, has_computed=False)(outcome).traces | {"w0.1": outcome.traces["w0.1"]}
        )

    warning = with_outcome(warnings=("a history is lost",))
    shown = check(calm=idle, kill=warning, resume=warning)
    assert (shown["exit_code"], shown["warnings"], shown["workers_with_work"]) == (0, ["a history is lost"], 1)
    assert "a history is lost" in shown["text"]


@pytest.mark.parametrize(
    ("steps", "seconds", "is_long"),
    [(9, 900, False), (10, 120, True), (99, 100, False), (100, 20, True), (520, 1, True)],
)
def test_a_training_is_long_by_its_steps_and_its_time(steps, seconds, is_long):
    assert interventions.is_long(steps, seconds) == is_long
