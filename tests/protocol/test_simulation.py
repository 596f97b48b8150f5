import inspect
import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest

from orch_core.contracts.cluster_state import MainDuties
from orch_runtime.coordinator.leader_loop import RULES_S
from orch_runtime.protocol.leader import views
from orch_runtime.protocol.leader.leader_state import IDLE_S
from tests.simulator import Simulation, coordinator
from tests.simulator.__main__ import main
from tests.simulator.mutants import MUTANTS, Edit, Mutant
from tests.simulator.scenarios import SCENARIOS
from tests.simulator.swarm import draw
from tests.support.intensity import by_intensity

SEEDS, DUTY_SEEDS = 200, 50
BLOCK_SEEDS = by_intensity(25, high=SEEDS)
PARTS = 5
SCENARIO_SEEDS, ENOUGH = 10, by_intensity(2, high=4)  # a scenario comes about with chance on its side
MUTANT_SCENARIO_SEEDS = 3
MUTANT_RANDOM_SEEDS = 400
NOTICED = Path(__file__).with_name("noticed.json")  # saves time, and decides nothing; this file as a program writes it


@pytest.mark.parametrize("part", range(PARTS))
def test_random_jobs_violate_no_invariant(part):
    for seed in range(part, SEEDS, PARTS):
        Simulation(seed).run()


@pytest.mark.parametrize("part", range(PARTS))
def test_random_jobs_never_skip_work_that_only_the_main_worker_does(part):
    for seed in range(part, DUTY_SEEDS, PARTS):
        swarm = draw(random.Random(seed), duties=True)
        swarm.main_code_every = seed % 3 if swarm.duties is MainDuties.TRAINING else 0
        Simulation(seed, swarm).run()


@pytest.mark.parametrize("part", range(PARTS))
def test_random_jobs_read_and_hold_exactly_the_right_version_of_each_block(part):
    for seed in range(part, BLOCK_SEEDS, PARTS):
        Simulation(seed, draw(random.Random(seed), blocks=True)).run()


def test_simulated_jobs_violate_no_invariant_if_the_leader_delays_its_handling_of_ordinary_heartbeats(monkeypatch):
    monkeypatch.setattr(coordinator, "ROUTINE_DELAY_S", RULES_S + IDLE_S)
    for seed in range(by_intensity(30, high=SEEDS)):
        Simulation(seed).run()


def test_a_simulated_job_fails_if_scaling_down_removed_the_only_worker_that_could_read_its_checkpoint():
    simulation = Simulation(186, draw(random.Random(186), duties=True))
    simulation.run()
    assert simulation.register.cluster_state.failure.message.startswith("no worker can read a checkpoint")


@pytest.mark.slow
@pytest.mark.always
@pytest.mark.parametrize("name", SCENARIOS)
def test_each_simulated_regression_scenario_produces_its_intended_situation_and_violates_no_invariant(name):
    met = 0
    for seed in range(SCENARIO_SEEDS):
        simulation = SCENARIOS[name](seed)
        simulation.run()
        met += "reached" in simulation.milestones
        if met == ENOUGH:
            return
    pytest.fail("the schedule that this is about hardly comes about any more")


@pytest.mark.slow
@pytest.mark.always
@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulator_detects_each_injected_protocol_bug(name):
    assert noticed_by(name) is not None


def noticed_by(name):
    """Return the first simulation that detects a mutant, or None. The one that detected it before is tried first."""
    known = json.loads(NOTICED.read_text()).get(name)
    with MUTANTS[name].planted():
        tried = sorted(simulations(), key=lambda simulation: simulation != known)
        return next((simulation for simulation in tried if breaks(made(simulation))), None)


def simulations():
    """Yield the names of all simulations that are run against a mutant."""
    yield from (f"{scenario} {seed}" for scenario in SCENARIOS for seed in range(MUTANT_SCENARIO_SEEDS))
    yield from (f"random {seed}" for seed in range(MUTANT_RANDOM_SEEDS))


def made(simulation):
    kind, seed = simulation.split()
    return SCENARIOS.get(kind, Simulation)(int(seed))


def breaks(simulation):
    try:
        simulation.run()
    except AssertionError, LookupError:  # a promise, or what the code itself checks; a KeyError: no such peer
        return True
    return False


@pytest.mark.slow
@pytest.mark.always
def test_the_simulator_restores_the_original_code_after_each_injected_bug():
    before = {name: inspect.getsource(getattr(views, name)) for name in ("form", "_removals")}
    originals = (views.form, views._removals)
    for mutant in MUTANTS.values():
        with mutant.planted():
            pass
    assert (views.form, views._removals) == originals
    assert before == {name: inspect.getsource(getattr(views, name)) for name in before}


def test_injecting_a_bug_fails_if_the_code_that_it_patches_has_changed():
    stale = Mutant("a rule", [Edit("leader.views.form", "what is not there", "")])
    with pytest.raises(LookupError, match="form"), stale.planted():
        pass


def test_the_seed_determines_the_simulated_schedule():
    def trace(seed):
        lines = []
        Simulation(seed, trace=lines.append).run()
        return lines

    assert trace(3) == trace(3)
    assert trace(3) != trace(4)


@pytest.mark.slow
@pytest.mark.always
@pytest.mark.real_timeouts
def test_a_seed_gives_the_same_schedule_in_every_process():
    command = [sys.executable, "-m", "tests.simulator", "--seeds", "20", "--processes", "1", "--json"]
    found = []
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60)
        found.append({k: v for k, v in json.loads(done.stdout).items() if k != "seeds_per_s"})
    assert found[0] == found[1]
    assert found[0]["violations"] == []


def test_the_simulator_command_prints_its_speed(capsys):
    assert main(["--seeds", "5", "--processes", "1"]) == 0
    assert "seeds/s" in capsys.readouterr().out


def test_the_simulator_command_fails_and_prints_the_seed_when_an_invariant_is_violated(capsys):
    assert main(["--seeds", "15", "--processes", "1", "--mutant", "first-done-ends"]) == 1
    assert re.search(r"^seed \d, at ", capsys.readouterr().out, re.MULTILINE)


def test_the_simulator_command_prints_a_trace_for_one_seed(capsys):
    assert main(["--seed", "7", "--trace"]) == 0
    assert "the job is finished" in capsys.readouterr().out


if __name__ == "__main__":
    NOTICED.write_text(json.dumps({name: noticed_by(name) for name in sorted(MUTANTS)}, indent=1) + "\n")
