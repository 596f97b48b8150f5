"""Real jobs of orch's own API whose main worker is killed: what only it saves and logs happens exactly once."""

import re
import signal
import textwrap

import pytest
import torch

from orch_testing.live import LiveJob
from tests.support.tiers import thorough_except

pytestmark = pytest.mark.live

EPOCHS = 3
STEPS = 4  # in an epoch
SCRIPT = """
import glob, logging, os, signal, time
import torch
import orch_core as orch

def die(step):
    if os.environ["ORCH_WORKER"] == "w0.1" and run.step == step and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

def await_checkpoint():
    while run.step == 8 and not glob.glob("home/live/checkpoints/*/manifest.json"):
        time.sleep(0.01)

def row(text):
    with open("rows", "a") as file:
        print(text, file=file)

run = orch.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
data = torch.arange(16.0)[:, None] / 16
{setup}
for epoch in run.epochs(3):
{before_epoch}
    for x in run.loader(data, batch_size=4):
{before_step}
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
{after_step}
{after_epoch}
"""
INDENTS = {"setup": 0, "before_epoch": 4, "before_step": 8, "after_step": 8, "after_epoch": 4}
SAVE = "if run.is_main:\n    row(epoch)\n    {}\n    torch.save(run.step, f'{{epoch}}.pt')"
ROTATION = "if epoch == 1: os.rename('last.pt', 'before.pt')\n    die(8)\n    torch.save(run.step, 'last.pt')"
EPOCH_ROWS = [str(epoch) for epoch in range(EPOCHS)]
STEP_ROWS = [str(step) for step in range(EPOCHS * STEPS)]


def start(folder, *options, text=SCRIPT, **parts):
    script = folder / "train.py"
    script.write_text(
        text.format(**{name: textwrap.indent(parts.get(name, ""), width * " ") for name, width in INDENTS.items()})
    )
    return LiveJob(folder, script, workers=2, shards=2, options=["--coordinators", "1", *options])


def run_job(folder, *options, **parts):
    with start(folder, *options, **parts) as job:
        ended = job.finish()
    assert (folder / "died").exists(), ended.output
    return ended


def rows(folder):
    return (folder / "rows").read_text().split()


def saved_steps(folder):
    return [torch.load(folder / f"{epoch}.pt") for epoch in range(EPOCHS)]


@pytest.mark.always
def test_a_kill_outside_of_the_main_workers_code_costs_a_pause_and_no_step(tmp_path):
    parts = {"before_epoch": "if run.is_main: row(f'top{epoch}')", "after_epoch": SAVE.format("pass")}
    ended = run_job(tmp_path, after_step="die(6)", **parts)
    assert (ended.code, ended.summary["lost_steps"], ended.summary["warnings"]) == (0, 0, []), ended.output
    assert "training waits for a new w0" in ended.output
    assert rows(tmp_path) == ["top0", "0", "top1", "1", "top2", "2"]
    assert saved_steps(tmp_path) == [4, 8, 12]


RETURNS = {
    "to a checkpoint": ("await_checkpoint(); die(8)", ["--checkpoint-every", "3"]),
    "to the first step": ("die(4)", []),
    "in the last epoch": ("await_checkpoint(); die(12)", ["--checkpoint-every", "3"]),
    "without checkpoints": ("die(8)", ["--checkpoint", "off"]),
}


@pytest.mark.always
@pytest.mark.parametrize("case", thorough_except(RETURNS, in_ci=["to a checkpoint"]))
def test_a_kill_in_the_main_workers_code_repeats_the_steps_before_it(tmp_path, case):
    kill, options = RETURNS[case]
    ended = run_job(tmp_path, *options, after_epoch=SAVE.format(kill))
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    assert (rows(tmp_path), saved_steps(tmp_path)) == (EPOCH_ROWS, [4, 8, 12])
    assert re.search(r"repeated +\d+ steps?, because code that only the main worker", ended.output), ended.output


UPDATE = """if run.is_main:
    done = torch.load('done.pt') if os.path.exists('done.pt') else []
    torch.save([*done, epoch], 'done.pt')
    die({})"""


@pytest.mark.always
def test_a_file_that_the_interrupted_code_has_read_and_written_back_gets_each_entry_once(tmp_path):
    ended = run_job(tmp_path, after_epoch=UPDATE.format(8))
    assert (ended.code, ended.summary["warnings"], ended.summary["bit_exact"]) == (0, [], True), ended.output
    assert torch.load(tmp_path / "done.pt") == [0, 1, 2]


@pytest.mark.cold  # as below
@pytest.mark.thorough
@pytest.mark.parametrize("test", ["run.is_main", "True"])
def test_a_row_before_the_backward_pass_fails_the_job_after_its_training(tmp_path, test):
    script = re.sub("ORCH_WORKER|getpid", "unused", SCRIPT)
    with start(tmp_path, text=script, before_step=f"if {test}: row(model(x).square().mean().item())") as job:
        ended = job.finish()
    assert (ended.code, ended.summary["steps"]) == (1, EPOCHS * STEPS), ended.output
    assert "writes rows before the backward pass" in ended.summary["failure"]["message"]


@pytest.mark.thorough
def test_rows_behind_a_test_that_orch_does_not_recognize_survive_the_main_worker(tmp_path):
    after_step = "die(6)\nif '0.' in str(dict(os.environ).get('ORCH_' + 'WORKER')): row(run.step)"
    ended = run_job(tmp_path, after_step=after_step)
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    assert len(rows(tmp_path)) == len({*rows(tmp_path)}) == EPOCHS * STEPS


def test_a_resumed_job_inherits_the_doubt_about_a_files_first_entry(tmp_path):
    for options in ((), ("--resume",)):
        summary = run_job(tmp_path, *options, after_epoch=UPDATE.format(4)).summary
        assert not summary["bit_exact"]
        assert "code that updates done.pt has run twice" in summary["inexact"]


@pytest.mark.cold  # the modules of a warm start would count as the script's, and they call getpid()
def test_a_table_that_every_worker_reads_and_rewrites_stops_the_job(tmp_path):
    (tmp_path / "table").write_text("head")
    script = re.sub("ORCH_WORKER|getpid", "unused", SCRIPT)  # these would suggest that the workers' rows differ
    update = "text = open('table').read()\nwith open('table', 'r+') as file: file.write(f'{text} {epoch}')"
    with start(tmp_path, text=script, after_epoch=update) as job:
        ended = job.finish()
    assert ended.code == 2, ended.output
    assert "each would read and rewrite table: write it in a function" in ended.output


HIDDEN_LOGGER = """
logger = logging.getLogger("rows")
logger.addHandler(logging.FileHandler("rows"))
logger.setLevel([logging.ERROR, logging.INFO][run.is_main])
"""
LOGS = {
    "a copy of the test": {
        "setup": "log = open('rows', 'w') if run.is_main else None",
        "after_step": "die(6)\nif log: print(run.step, file=log)",
    },
    "before the backward pass": {"before_step": "die(6)", "after_step": "if run.is_main: row(run.step)"},
    "a logger with a level": {"setup": HIDDEN_LOGGER, "after_step": "die(6)\nlogger.info(run.step)"},
    "the variable RANK": {"after_step": "die(6)\nif os.environ['RANK'] == '0': row(run.step)"},
    "run.once": {"after_step": "run.once(lambda: [row(run.step), die(6)] and None)"},
}


@pytest.mark.parametrize("case", thorough_except(LOGS, in_ci=["a copy of the test", "run.once"]))
def test_a_log_has_one_row_for_each_step(tmp_path, case):
    ended = run_job(tmp_path, **LOGS[case])
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    assert rows(tmp_path) == STEP_ROWS, ended.output


LOGS_EVERYWHERE = """
import logging
import torch
import orch_core as orch

logging.basicConfig(filename="rows", filemode="w", level=logging.INFO, format="%(message)s")
logging.info("begins")
run = orch.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
for epoch in run.epochs(3):
    for x in run.loader(torch.arange(16.0)[:, None] / 16, batch_size=4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        logging.info(run.step)
"""


@pytest.mark.parametrize("victim", thorough_except(["w0.1", "w1.1"], in_ci=["w0.1"]))
def test_a_log_that_every_worker_opens_has_the_lines_of_one_process(tmp_path, victim):
    (script := tmp_path / "train.py").write_text(LOGS_EVERYWHERE)
    with LiveJob(tmp_path, script, workers=2, env={"ORCH_FAILPOINTS": f"applied:6:kill@{victim}"}) as job:
        ended = job.finish()
    assert (ended.code, ended.summary["warnings"], len(ended.summary["recoveries"])) == (0, [], 1), ended.output
    assert rows(tmp_path) == ["begins", *STEP_ROWS], ended.output


@pytest.mark.thorough
def test_calls_of_run_once_that_only_the_main_worker_can_make_happen_once(tmp_path):
    before_epoch = "run.once(lambda: row(f'a{epoch}'))\nrun.once(lambda: [row(f'b{epoch}'), die(0)] and None)"
    ended = run_job(tmp_path, before_epoch=before_epoch)
    assert (ended.code, rows(tmp_path)) == (0, ["a0", "b0", "a1", "b1", "a2", "b2"]), ended.output


@pytest.mark.thorough
def test_a_job_that_is_stopped_before_it_could_report_missing_files_reports_them_after_the_resume(tmp_path):
    parts = {
        "after_step": "while run.step == 8 and os.path.exists('hold'): time.sleep(0.01)",
        "after_epoch": f"if run.is_main:\n    {ROTATION}",
    }
    (tmp_path / "hold").touch()
    with start(tmp_path, **parts) as job:
        job.until("the refusal", lambda: "the job will fail" in job.output() or None)
        job.kill(job.job_file()["agent_pid"], signal.SIGTERM)
        job.until("the stop", lambda: job.status()["stop"] or None)
        (tmp_path / "hold").unlink()
        assert job.finish().summary["steps"] < EPOCHS * STEPS
    ended = run_job(tmp_path, "--resume", **parts)
    assert (ended.code, ended.summary["steps"]) == (1, EPOCHS * STEPS), ended.output
    assert "may be missing" in ended.summary["failure"]["message"]


def test_a_script_that_only_prints_on_the_main_worker_does_not_wait_for_one(tmp_path):
    after_epoch = "run.save(f'{epoch}.pt', run.step)\nif run.is_main: print(f'epoch {epoch}')"
    ended = run_job(tmp_path, after_step="die(4)", after_epoch=after_epoch)
    assert (ended.code, ended.summary["lost_steps"], ended.summary["warnings"]) == (0, 0, []), ended.output
    assert "training waits for a new w0" not in ended.output
    assert saved_steps(tmp_path) == [4, 8, 12]


def test_a_job_finishes_and_then_fails_if_the_interrupted_code_is_unsafe_to_repeat(tmp_path):
    ended = run_job(tmp_path, after_epoch=f"if run.is_main:\n    {ROTATION}")
    assert (ended.code, ended.summary["steps"]) == (1, EPOCHS * STEPS), ended.output
    assert "it had already moved last.pt to before.pt" in ended.summary["failure"]["message"]
    assert torch.load(tmp_path / "before.pt") == 4


@pytest.mark.parametrize("case", ["to a checkpoint", "to the first step"])
def test_the_resume_of_a_job_that_was_stopped_without_its_main_worker_makes_up_for_the_missed_code(tmp_path, case):
    kill, options = RETURNS[case]
    parts = {"setup": "if os.environ['ORCH_WORKER'] == 'w0.2': signal.pause()", "after_epoch": SAVE.format(kill)}
    with start(tmp_path, *options, **parts) as job:
        job.until("the pause", lambda: "training waits for a new w0" in job.output() or None)
        job.orch("stop")
        assert job.finish().summary["status"] == "stopped"
    assert not (tmp_path / "1.pt").exists()
    ended = run_job(tmp_path, "--resume", **parts | {"setup": ""})
    assert (ended.code, rows(tmp_path), saved_steps(tmp_path)) == (0, EPOCH_ROWS, [4, 8, 12]), ended.output


HALF_SAVE = """
if run.is_main:
    if run.step == 8 and not os.path.exists("died"):
        open("died", "w").close()
        with open("best.pt", "wb", buffering=0) as file:
            file.write(b"PK\\3\\4")
            os.kill(os.getpid(), signal.SIGKILL)
    torch.save(run.step, "best.pt")
"""


def test_a_model_that_the_main_worker_was_overwriting_at_its_death_is_whole_for_the_next_setup(tmp_path):
    setup = "if run.is_main and os.path.exists('died') and not os.path.exists('rows'): row(torch.load('best.pt'))"
    ended = run_job(tmp_path, setup=setup, after_epoch=HALF_SAVE)
    assert ended.code == 0, ended.output
    assert (rows(tmp_path), torch.load(tmp_path / "best.pt")) == (["4"], 12)


def test_a_job_that_ends_without_a_new_main_worker_leaves_the_last_whole_model(tmp_path):
    ended = run_job(tmp_path, "--max-restarts", "0", after_epoch=HALF_SAVE)
    assert ended.code != 0
    assert "died while it wrote best.pt, so orch has put the earlier version back" in ended.output, ended.output
    assert torch.load(tmp_path / "best.pt") == 4


@pytest.mark.parametrize("step", thorough_except([10, 8, 6], [10]))
def test_a_best_score_that_only_the_main_worker_has_is_not_lost_with_it(tmp_path, step):
    keeps_best = "if run.is_main and epoch < best:\n    best = epoch\n    row(epoch)\n    torch.save(epoch, 'best.pt')"
    ended = run_job(tmp_path, setup="best = 9", before_step=f"die({step})", after_epoch=keeps_best)
    assert ended.code == 0, ended.output
    assert (torch.load(tmp_path / "best.pt"), rows(tmp_path)) == (0, ["0"])
    assert "only the last main worker had the values of best" in ended.output
