"""`orch doctor --train` on the CPU, and on simulated devices that work, compute wrongly or hang."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from importlib.metadata import entry_points
from pathlib import Path

import pytest
import torch

from orch_core import plugins
from orch_core.cli.main import main
from orch_demo.self_test.parts import PARTS
from orch_demo.self_test.redaction import redact
from orch_runtime.api.host import marked_processes
from orch_runtime.cli.doctor import device_checks
from orch_testing.fake_host import FakeHost
from orch_testing.live import HANG_S
from orch_testing.polling import wait_until

DEVICE = """
import os, time
import torch

os.environ["ORCH_FAKE_DEVICES"] = os.path.join(os.path.dirname(__file__), "devices")
from orch_testing import fake_device, fake_products

fake_device.install(noisy=True)
ADDMM, is_worker = torch.ops.aten.addmm.default, "ORCH_WORKER" in os.environ
right = fake_products.KERNELS[ADDMM]
"""
#: The device omits a term of each sum, and in a job it also rounds otherwise. A single product shows neither.
WRONG = """
fake_products.KERNELS[ADDMM] = lambda base, a, b: right(base, a[:, 1:], b[1:]) * (1 + 1e-6 * is_worker)
"""
HANGS = """
def wait_for_the_driver(*_):
    os.write(2, f"the token is {os.environ["HF_TOKEN"]}\\n".encode())  # the first pass is a trial, which mutes print()
    time.sleep(3600)

if is_worker:
    fake_products.KERNELS[ADDMM] = wait_for_the_driver
"""
NO_COLLECTIVE = """
def refuse(*_):
    raise RuntimeError("peer access is broken")

fake_device.Backend.__init__ = refuse
"""
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
simulated = pytest.mark.skipif(torch.cuda.is_available(), reason="it needs the simulated device")


@pytest.fixture
def doctor(tmp_path, monkeypatch, capsys):
    """Provide `doctor(*arguments)`, which returns the exit code and both outputs, and checks that nothing remains."""
    with tempfile.TemporaryDirectory() as temporary:  # a short path, because it will contain sockets
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(tempfile, "tempdir", temporary)
        handlers = [*map(signal.getsignal, SIGNALS)]

        def run(*arguments):
            before = {*os.listdir(), "__pycache__", "orch-doctor.md"}
            with pytest.raises(SystemExit) as ended:
                main(["doctor", *arguments])
            assert {*os.listdir()} <= before
            assert os.listdir(temporary) == []
            assert not marked_processes(f"ORCH_HOME={temporary}")
            return ended.value.code, *capsys.readouterr()

        yield run
        for number, handler in zip(SIGNALS, handlers, strict=True):
            signal.signal(number, handler)


@pytest.fixture
def without(monkeypatch):
    """Provide a function that hides the plugins with the given names."""

    def hide(*names):
        found = [one for kind in plugins.FACTORIES for one in entry_points(group=f"orch.{kind}")]
        registry = plugins.Plugins([one for one in found if one.name not in names])
        monkeypatch.setattr(plugins, "installed", lambda: registry)

    return hide


def simulate(devices, fault=""):
    """Write a module that adds simulated devices to PyTorch, and return the option that imports it."""
    FakeHost.create(Path("devices"), devices)
    Path("with_device.py").write_text(DEVICE + fault)
    return "--import=with_device"


def parts_in(output):
    return {one["part"]: one for one in json.loads(output)["training"]["parts"]}


def outcomes_in(output):
    return {name: one["outcome"] for name, one in parts_in(output).items()}


@pytest.mark.live
@pytest.mark.proves("orch doctor train")
def test_a_loop_passes_on_this_machine_and_its_speed_is_measured(doctor):
    code, out, _ = doctor("--train", "--only", "speed,loop")
    report = Path("orch-doctor.md").read_text()
    assert code == 0, report
    assert out.index("ok       python") < out.index("\npassed   loop") < out.index("\nmeasured speed")
    assert out.endswith("1 passed, 1 measured. The report is in orch-doctor.md.\n")
    for words in ("steps lost by the kill: 0", "throughput of one worker", f"{torch.__version__}, built for"):
        assert words in out and words in report


@pytest.mark.live
@pytest.mark.parametrize("part", ["accumulate", "float16"])
def test_accumulation_and_overflowing_steps_pass_on_this_machine(doctor, part):
    code, out, _ = doctor("--train", "--json", f"--only={part}")
    assert (code, outcomes_in(out)) == (0, {part: "passed"}), out


@pytest.mark.thorough
@pytest.mark.live
@pytest.mark.proves("sparse gradients")
def test_sparse_gradients_pass_on_this_machine_under_all_reduce_and_with_owners(doctor):
    code, out, _ = doctor("--train", "--json", "--only=sparse")
    assert (code, outcomes_in(out)) == (0, {"sparse": "passed"}), out
    assert "under --sync paramserver" in parts_in(out)["sparse"]["checks"][-1]["text"]


@pytest.mark.live
@pytest.mark.parametrize("part", ["lora", pytest.param("autosave", marks=pytest.mark.thorough)])
def test_the_trainer_passes_on_this_machine(doctor, part):
    code, out, progress = doctor("--train", "--json", f"--only={part}")
    assert (code, outcomes_in(out)) == (0, {part: "passed"}), out
    assert f"passed   {part}" in progress


@pytest.mark.live
@pytest.mark.cold
@pytest.mark.thorough
@simulated
def test_a_missing_compiler_is_no_pass(doctor, monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    code, out, _ = doctor("--train", "--json", "--only=compile")
    assert (code, outcomes_in(out)) == (1, {"compile": "skipped"}), out
    assert "C++ compiler" in parts_in(out)["compile"]["reason"]


@pytest.mark.live
@simulated
def test_devices_that_compute_wrongly_survive_the_kill_but_fail_both_comparisons(doctor):
    code, out, _ = doctor("--train", "--json", "--only=loop", simulate(2, WRONG))
    assert (code, json.loads(out)["healthy"], outcomes_in(out)) == (1, False, {"loop": "failed"}), out
    assert json.loads(out)["training"]["machine"] == {"kind": "fake", "devices": 2, "collective": "orch_fake"}
    assert "problem" not in {one["level"] for one in json.loads(out)["findings"]}
    assert [one["text"] for one in parts_in(out)["loop"]["checks"] if not one["holds"]] == [
        "relative error of the first steps against float64 on the CPU",
        "weights against the undisturbed run",
    ]
    assert Path("orch-doctor.md").read_text().count("WRONG: ") == 2


@pytest.mark.live
@pytest.mark.thorough
@simulated
def test_devices_that_cannot_form_their_collective_fail(doctor):
    code, out, _ = doctor("--train", "--json", "--only=loop", simulate(2, NO_COLLECTIVE))
    assert (code, outcomes_in(out)) == (1, {"loop": "failed"}), out
    assert "cannot use orch_fake" in parts_in(out)["loop"]["reason"]


@pytest.mark.live
@pytest.mark.clock
@simulated
def test_a_part_that_hangs_is_reported_with_its_stacks_and_without_secrets(doctor, without, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_0123456789")
    without("transformers")
    limit = "--part-timeout=75"  # the run under plain Python comes first, and takes 25 s on a slow machine
    code, out, _ = doctor("--train", "--json", "--only=loop", "--only=lora", limit, simulate(1, HANGS))
    assert (code, outcomes_in(out)) == (1, {"loop": "hung", "lora": "skipped"}), out
    for text in (out, Path("orch-doctor.md").read_text()):
        assert "wait_for_the_driver" in text
        assert "the token is <secret:HF_TOKEN>" in text and "hf_0123456789" not in text


@pytest.mark.live
@pytest.mark.thorough
@simulated
def test_mixed_precision_passes_on_three_devices_whose_speed_is_measured(doctor):
    code, out, _ = doctor("--train", "--json", "--only=float16,speed", simulate(3))
    assert (code, outcomes_in(out)) == (0, {"float16": "passed", "speed": "measured"}), out
    assert parts_in(out)["speed"]["figures"]["throughput of 3 workers relative to that"] > 0


@pytest.mark.live
@pytest.mark.cold  # a template has already chosen its temporary folder
@pytest.mark.thorough
def test_sigterm_leaves_only_a_report_of_what_is_not_finished(tmp_path):
    (temporary := tmp_path / "tmp").mkdir()
    command = [sys.executable, "-m", "orch_core.cli.main", "doctor", "--train", "--only=loop"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"TMPDIR": str(temporary)}) as process:
        wait_until(lambda: [*temporary.glob("*/disturbed/home/*/logs/w1.1.out")], timeout_s=HANG_S, interval_s=0.1)
        process.terminate()
    assert process.returncode == 130
    assert not marked_processes(f"ORCH_HOME={temporary}")
    assert not [*temporary.glob("orch-*")]
    assert "1 not finished" in (tmp_path / "orch-doctor.md").read_text()


def test_nothing_trains_and_nothing_passes_without_pytorch(doctor, monkeypatch):
    monkeypatch.setattr(device_checks, "devices", lambda *_: iter(()))
    code, out, _ = doctor("--train", "--json")
    assert (code, outcomes_in(out)) == (1, dict.fromkeys(PARTS, "skipped"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--train --only lop", "there is no part 'lop': choose from loop, "),
        ("--train --report missing/report.md", "cannot be written"),
        ("--train --part-timeout 0", "must be more than 0 seconds"),
        ("--train --patches", "either --train or --patches"),
        ("--only loop", "need --train"),
    ],
)
def test_a_wrong_option_is_refused_before_any_check(doctor, arguments, message):
    code, out, error = doctor(*arguments.split())
    assert (code, out) == (2, "")
    assert message in error


def test_a_missing_plugin_is_named_with_its_extra(doctor, without):
    without("doctor.train")
    code, _, error = doctor("--train")
    assert code == 2
    assert "is not installed: run pip install" in error and "[demo]" in error


def test_secrets_and_the_home_folder_are_hidden_and_other_text_is_kept(monkeypatch):
    for name, value in {"HOME": "/home/ada", "WANDB_API_KEY": "abc123def", "USE_AUTH": "1"}.items():
        monkeypatch.setenv(name, value)
    text = "abc123def, job-token, https://ada:p@ss@proxy:3128/a, /home/ada/.venv, /home/adam, step 1"
    assert redact(text, ["job-token"]) == "***, ***, https://***@proxy:3128/a, ~/.venv, /home/adam, step 1"
