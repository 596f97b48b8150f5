"""Tests that every way in which a script ends becomes an exit code and a report. The workers have no coordinator."""

import json
import signal
import time

import pytest

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Failure
from orch_core.plugins import FLUSH_S
from orch_testing.polling import hang_limit
from tests.support.otlp_receiver import Receiver

pytestmark = pytest.mark.slow

HANG_S = hang_limit(120)
EVICTED = 75
#: A C call that never returns. Sleeping would not do: a signal ends it, and then the script might be through first.
LOCK_TWICE = "mutex = ctypes.create_string_buffer(64); [ctypes.CDLL(None).pthread_mutex_lock(mutex) for _ in '12']"


@pytest.fixture
def ended(start, tmp_path):
    """Run a worker to its end: exit code, output, errors and the failure it reports."""

    def run(script, *args, **options):
        process = start(script, *args, **options)
        out, err = process.communicate(timeout=HANG_S)
        path = tmp_path / "job" / "failures" / "w1.2.json"
        failure = codec.decode(Failure, path.read_bytes()) if path.exists() else None
        return process.returncode, out, err, failure

    return run


def test_a_script_sees_the_same_name_argv_and_path_as_under_python(ended, tmp_path):
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "beside.py").write_text("value = 42")
    code, out, err, failure = ended(
        """
        import json, os, pickle, sys
        import beside

        class Mine:
            pass

        assert type(pickle.loads(pickle.dumps(Mine()))) is Mine
        assert sys.modules["__main__"].Mine is Mine
        print(json.dumps([__name__, os.path.basename(__file__), sys.argv[1:], sys.path[0], beside.value]))
        """,
        "--workers",
        "x y",
    )
    assert (code, err, failure) == (0, "", None)
    assert json.loads(out) == ["__main__", "train.py", ["--workers", "x y"], str(tmp_path / "sub"), 42]


def test_orch_leaves_the_root_logger_to_the_script(ended, tmp_path):
    code, _, err, _ = ended(
        """
        import logging
        import orch_core

        assert not logging.getLogger().handlers
        logging.basicConfig(level=logging.INFO, format="mine %(message)s")
        logging.getLogger("trainer").info("hello")
        logging.getLogger("orch_runtime.worker").warning("event=ours")
        """
    )
    assert code == 0, err
    assert err.count("mine") == 1
    assert "mine hello" in err
    assert err.count("event=ours") == 1


def test_a_torchrun_script_can_read_its_rank_and_gets_a_hint_if_it_reads_the_world_size(ended):
    code, out, err, _ = ended(
        """
        import os
        print(os.environ["RANK"], os.environ["LOCAL_RANK"])
        os.environ["WORLD_SIZE"]
        """
    )
    assert (code, out) == (1, "1 1\n")
    assert "run.loader() takes the batch size of the whole job" in err


@pytest.mark.parametrize(("module", "has_hint"), [("orch", True), ("orchard", False)])
def test_import_orch_gets_a_hint_at_the_name_of_the_package(ended, module, has_hint):
    code, _, err, _ = ended(f"import {module}")
    assert (code, "write `import orch_core as orch`" in err) == (1, has_hint)


def test_a_module_runs_as_under_python_dash_m(ended, tmp_path):
    package = tmp_path / "pack"
    package.mkdir()
    (package / "__init__.py").write_text("")
    (package / "other.py").write_text("value = 1")
    (package / "__main__.py").write_text(
        "from .other import value\nimport sys\nprint(value, sys.argv[1:], __package__)"
    )
    code, out, err, _ = ended("", "a", module="pack")
    assert (code, out, err) == (0, "1 ['a'] pack\n", "")


@pytest.mark.parametrize("how", ["sys.exit()", "sys.exit(0)", "sys.exit(False)", "raise SystemExit"])
def test_sys_exit_without_an_error_is_a_success(ended, how):
    code, _, err, failure = ended(f"import sys\n{how}")
    assert (code, err, failure) == (0, "", None)


def test_sys_exit_with_a_message_is_a_failure(ended):
    code, _, err, failure = ended("import sys\nsys.exit('no data here')")
    assert code == 1
    assert "no data here" in err
    assert failure.kind == "exit"
    assert "no data here" in failure.message


def test_an_exception_is_reported_with_the_scripts_own_lines(ended):
    code, _, err, failure = ended(
        """
        import orch_core as orch

        def broken():
            raise ValueError("primary cause")

        run = orch.init()
        broken()
        """
    )
    assert code == 1
    assert (failure.worker, failure.kind, failure.message) == ("w1.2", "script", "ValueError: primary cause")
    assert failure.exit_code == 1
    assert failure.at > 0
    for text in (err, failure.traceback):
        assert 'train.py", line 5, in broken' in text
        assert "orch_runtime" not in text


def test_a_mistake_in_the_use_of_orch_is_one_sentence_and_exit_code_2(ended):
    code, _, err, failure = ended(
        """
        import torch, orch_core as orch
        run = orch.init()
        run.prepare(torch.nn.Linear(1, 1))
        for epoch in run.epochs("three"):
            pass
        """
    )
    assert code == failure.exit_code == 2
    assert failure.kind == "configuration"
    assert "Traceback" not in err
    assert err.startswith("orch: w1.2 has failed with this error (3 lines):\norch: run.epochs('three')")
    assert "line 5" in err


def test_a_script_that_cannot_be_compiled_or_found_is_reported(ended):
    code, _, err, failure = ended("x = = 1")
    assert code == 1
    assert "SyntaxError" in err
    assert failure.message.startswith("SyntaxError")
    code, _, err, _ = ended("", module="surely_absent_qz")
    assert code == 2
    assert "no module surely_absent_qz" in err


def test_a_script_that_uses_a_torch_process_group_gets_a_hint(ended):
    code, _, err, failure = ended("import torch.distributed as d\nd.init_process_group('gloo')", workers=3)
    assert code == 1
    assert "provides no process group" in err
    assert "provides no process group" in failure.traceback
    assert "orch torchrun --nproc-per-node 3 " in failure.message


def test_a_keyboard_interrupt_exits_without_a_traceback(ended):
    code, _, err, failure = ended("raise KeyboardInterrupt")
    assert (code, err, failure) == (130, "", None)


IMPATIENT = """
        from orch_runtime.worker.process import leftover_threads
        leftover_threads.LOOK_S = 0.05
        leftover_threads.IDLE_S = {idle_s}
"""


@pytest.mark.parametrize(
    ("launch", "named"),
    [
        ("threading.Thread(target=wait, name='uploader').start()", "the thread 'uploader' at train.py:8"),
        ("atexit.register(wait)", "an exit handler at train.py:8"),
    ],
)
def test_code_that_stays_idle_after_the_script_is_ended_and_fails_the_job(ended, launch, named):
    code, _, err, failure = ended(
        IMPATIENT.format(idle_s=0.3)
        + f"""
        import atexit, threading
        def wait():
            threading.Event().wait()
        {launch}
        """
    )
    assert code == 1
    assert f"the job waits for {named}" in err
    assert f"{named} has done nothing for 0.3 s" in failure.message


@pytest.mark.clock
@pytest.mark.parametrize(
    "work",
    [
        "for _ in range(25): os.pwrite(file, bytes(1 << 20), 0); time.sleep(0.1)",
        "while time.monotonic() < end: pass",
        "subprocess.run([sys.executable, '-c', f'import time\\nwhile time.monotonic() < {end}: pass'])",
    ],
    ids=["writes", "computes", "waits for a child"],
)
def test_a_worker_waits_for_a_thread_of_the_script_as_long_as_that_works(ended, tmp_path, work):
    code, out, _, _ = ended(
        IMPATIENT.format(idle_s=1.0)
        + f"""
        import os, subprocess, sys, threading, time

        def save():
            file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
            end = time.monotonic() + 2.5
            {work}
            print("saved")

        threading.Thread(target=save).start()
        """,
        str(tmp_path / "model"),
    )
    assert (code, out) == (0, "saved\n")


def test_exit_handlers_of_the_script_run(ended):
    code, out, _, _ = ended("import atexit\natexit.register(print, 'bye')")
    assert (code, out) == (0, "bye\n")


def test_a_sigterm_before_membership_ends_the_worker_at_once_even_in_a_long_call(start):
    process = start(f"import ctypes\nprint('in C', flush=True)\n{LOCK_TWICE}")
    assert process.stdout.readline() == "in C\n"
    process.send_signal(signal.SIGTERM)
    assert process.wait(HANG_S) == EVICTED


def test_on_sigterm_a_worker_calls_the_scripts_own_handler_before_it_exits(start):
    process = start(
        """
        import signal, time
        signal.signal(signal.SIGTERM, lambda *_: print("mine", flush=True))
        print("ready", flush=True)
        while True:
            time.sleep(0.01)
        """
    )
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGTERM)
    assert process.wait(HANG_S) == EVICTED
    assert process.stdout.read() == "mine\n"


ENDS = {
    "its last line": ("", 0),
    "an exception": ("raise RuntimeError('it broke')", 1),
    "SIGTERM in a C call": (f"os.kill(os.getpid(), signal.SIGTERM); {LOCK_TWICE}", EVICTED),
}


@pytest.mark.parametrize("how", ENDS)
def test_telemetry_is_flushed_however_a_worker_exits(ended, how):
    """The control thread ends a drained, evicted or excluded worker in the same way as after SIGTERM."""
    end, expected = ENDS[how]
    script = f"""
    import ctypes, os, signal
    from orch_core import telemetry
    telemetry.past_span(telemetry.REDO, 1, 2)
    telemetry.DEAL_CHANGES.add(17)
    {end}
    """
    seldom = {"OTEL_METRIC_EXPORT_INTERVAL": "600000", "OTEL_BSP_SCHEDULE_DELAY": "600000"}
    with Receiver() as receiver:
        code, _, err, _ = ended(script, env=receiver.environment("grpc") | seldom, telemetry="otlp")
    assert code == expected, err
    assert [span.name for span in receiver.spans] == ["redo"]
    assert [point.value for point in receiver.points if point.name == "orch.deal.changes"] == [17]


@pytest.mark.clock
def test_a_hanging_telemetry_receiver_does_not_block_the_exit_on_sigterm(start):
    with Receiver(answers=False) as receiver:
        process = start(
            """
            import time
            print("ready", flush=True)
            time.sleep(600)
            """,
            env=receiver.environment("grpc"),
            telemetry="otlp",
        )
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGTERM)
        began = time.monotonic()
        assert process.wait(HANG_S) == EVICTED
        assert time.monotonic() - began < FLUSH_S + 1.0


def test_a_worker_reports_a_missing_job_folder(ended):
    code, _, err, _ = ended("", env={"ORCH_JOB_FOLDER": "/nowhere"})
    assert code == 2
    assert "cannot find its job" in err
