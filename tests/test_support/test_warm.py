"""Tests that a forked process is indistinguishable from a freshly started Python process."""

import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from orch_runtime.api.host import pidfd_open
from orch_testing import netns
from orch_testing.die_with_parent import end_with_parent
from orch_testing.live import LiveJob
from tests.support import warm

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"

#: With the imports that the template has made: what they change is not the question.
LOOK = """
import atexit, ctypes, faulthandler, gc, json, locale, logging, multiprocessing, os, random, resource, signal, sys
import tempfile, threading, warnings
from importlib import import_module
from tests.support import template
import numpy, torch
for name in template.IMPORTED:
    import_module(name)
torch.optim.SGD([torch.zeros(1, requires_grad=True)])

def shown(name):
    return os.fsdecode(open(f"/proc/self/{name}", "rb").read().rstrip(b"\\0")).split("\\0")

def status(*names):
    lines = dict(line.split(":\\t", 1) for line in open("/proc/self/status").read().splitlines() if ":\\t" in line)
    return {name: lines[name].strip() for name in names}

death = ctypes.c_int()
ctypes.CDLL(None).prctl(2, ctypes.byref(death), 0, 0, 0)
main = sys.modules["__main__"]
me, parent = os.getpid(), os.getppid()
own = ctypes.CDLL(None).getenv
own.restype = ctypes.c_char_p
told = {
    "environ": dict(os.environ), "C": [os.fsdecode(own(name.encode())) for name in sorted(os.environ)],
    "shown": [sorted(shown("environ")), shown("cmdline")], "argv": sys.argv, "orig_argv": sys.orig_argv,
    "path": sys.path, "flags": repr(sys.flags), "executable": sys.executable, "cwd": os.getcwd(),
    "ids": [parent, os.getsid(0) == me, os.getpgid(0) == me, os.getsid(0) == os.getsid(parent)], "death": death.value,
    "scheduler": [os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0), sorted(os.sched_getaffinity(0))],
    "status": status("SigBlk", "SigIgn", "SigCgt", "Umask", "Name", "NoNewPrivs", "CapEff"),
    "handlers": [str(signal.getsignal(n)).split(" at ")[0] for n in range(1, 32)],
    "limits": [resource.getrlimit(n) for n in range(16)],
    "main": [sorted(vars(main)), main.__name__, main.__file__, main.__package__, repr(main.__spec__),
             type(main.__loader__).__name__],
    "streams": [[s.encoding, s.errors, s.newlines, s.line_buffering, s.write_through, s.isatty(), s.seekable(), s.mode,
                 s.name, s.fileno(), type(s.buffer).__name__] for s in (sys.stdin, sys.stdout, sys.stderr)],
    "original": [sys.__stdin__ is sys.stdin, sys.__stdout__ is sys.stdout, sys.__stderr__ is sys.stderr],
    "hooks": [sys.excepthook is sys.__excepthook__, sys.gettrace(), sys.getprofile(), faulthandler.is_enabled()],
    "files": sorted(os.readlink(f"/proc/self/fd/{n}").split(":")[0] for n in os.listdir("/proc/self/fd") if int(n) > 2
                    and os.path.exists(f"/proc/self/fd/{n}")),
    "threads": [t.name for t in threading.enumerate()], "native": threading.main_thread().native_id == me,
    "torch": [torch.get_num_threads(), torch.is_grad_enabled(), str(torch.get_default_dtype())],
    "multiprocessing": [repr(multiprocessing.parent_process()), multiprocessing.get_start_method(allow_none=True),
                        multiprocessing.current_process().name, multiprocessing.process.ORIGINAL_DIR],
    "gc": [gc.isenabled(), gc.get_threshold()], "limit": sys.getrecursionlimit(), "switch": sys.getswitchinterval(),
    "logging": [logging.getLogger().level, len(logging.getLogger().handlers), logging.raiseExceptions],
    "warnings": [str(f) for f in warnings.filters], "atexit": atexit._ncallbacks(), "tempdir": tempfile.gettempdir(),
    "locale": [locale.setlocale(locale.LC_ALL), locale.getencoding(), sys.getfilesystemencoding()],
}
told["stdin"] = sys.stdin.read()
print(json.dumps([told, [random.random(), numpy.random.rand(), torch.rand(1).item(), torch.initial_seed(),
                         bytes(multiprocessing.current_process().authkey).hex()]]))
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """`start(cold, *arguments, **options)`: what a program in a file says."""
    script = tmp_path / "look.py"
    (tmp_path / "elsewhere").mkdir()

    def run(cold, *arguments, program=LOOK, code=0, **options):
        monkeypatch.setattr(warm, "cold", cold)
        script.write_text(program)
        env = {**os.environ, "PYTHONHASHSEED": "7", "OMP_NUM_THREADS": "1", **options.pop("env", {})}
        command = [sys.executable, str(script), *arguments]
        options = {"input": "a line\n", "capture_output": True, "text": True, "timeout": 60, "env": env, **options}
        done = subprocess.run(command, check=False, **options)
        assert done.returncode == code, done.stderr
        return done

    return run


JOBS = {"PYTHONUNBUFFERED": "1", "PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:backslashreplace", "ODD": "\udcfe=\n"}
JOBS["PYTHONPATH"] = warm.PROJECT_PATH


@pytest.mark.slow
@pytest.mark.parametrize("is_of_job", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_a_forked_process_is_what_a_cold_start_makes(start, tmp_path, is_of_job):
    elsewhere = {"cwd": tmp_path / "elsewhere", "start_new_session": True, "preexec_fn": end_with_parent, "env": JOBS}
    options = elsewhere if is_of_job else {}
    (forked, seeds), (_, of_sibling), (cold, of_cold) = (
        json.loads(start(cold, "--x", "a b", "\udcff", **options).stdout) for cold in (False, False, True)
    )
    assert forked == cold
    assert forked["ids"][0] == os.getpid()
    assert [len({*drawn}) for drawn in zip(seeds, of_sibling, of_cold, strict=True)] == [3] * len(seeds)


@pytest.mark.slow
@pytest.mark.parametrize(("module", "is_forked"), [("new_plugin", True), ("numpy", False), ("sitecustomize", False)])
def test_a_python_path_prevents_a_fork_only_if_it_could_change_the_template(start, tmp_path, module, is_forked):
    (site := tmp_path / "site").mkdir()
    (site / f"{module}.py").write_text("print('found')")
    program = f"import sys, {module}; print('torch' in sys.modules)"
    assert start(False, program=program, env={"PYTHONPATH": str(site)}).stdout.split() == ["found", str(is_forked)]


STARTS_A_WORKER = """
import os, subprocess, sys
from orch_runtime.agent.spawn.malloc_tunables import malloc_tunables
if sys.argv[1:]:
    for processes in (1, 2):
        subprocess.run([sys.executable, __file__], env=os.environ | {"GLIBC_TUNABLES": malloc_tunables(processes)})
else:
    print("torch" in sys.modules)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("processes", "forked"), [("1", ["True", "False"]), ("2", ["False", "True"])])
def test_a_jobs_template_has_the_allocator_settings_of_its_workers(start, processes, forked):
    done = start(False, "--procs-per-worker", processes, program=STARTS_A_WORKER, env={warm.STARTS_PROCESSES: "1"})
    assert done.stdout.split() == forked


@pytest.mark.skipif(netns.why_not() is not None, reason=str(netns.why_not()))
def test_it_is_forked_on_another_host_too(tmp_path, monkeypatch):
    script = tmp_path / "where.py"
    script.write_text("import os; print(os.readlink('/proc/self/ns/net'), os.getppid())")
    said = []
    with netns.Hosts(("a", "b")) as hosts:
        for cold in (False, True):
            monkeypatch.setattr(warm, "cold", cold)
            process = hosts["a"].popen([sys.executable, str(script)], stdout=subprocess.PIPE, text=True)
            said.append(process.communicate()[0].split())
    assert said[0] == said[1]
    assert said[0][0] != os.readlink("/proc/self/ns/net")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("import sys; sys.exit('so')", 1),
        ("import os; os._exit(17)", 17),
        ("import atexit; atexit.register(print, 'bye')", 0),
        ("import os; os.kill(os.getpid(), 9)", -signal.SIGKILL),
        ("import signal; signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
        ("def broken():\n    raise ValueError('primary cause')\nbroken()", 1),
        ("x = = 1", 1),
    ],
)
def test_it_ends_in_the_same_way(start, end, code):
    one, other = (start(cold, program=end, code=code) for cold in (False, True))
    assert one.stdout == other.stdout
    if code != -signal.SIGINT:  # its traceback begins where the template is
        assert one.stderr == other.stderr


KILLED = """
import subprocess, sys, time
from tests.support import warm
warm.install()
subprocess.run([sys.executable, sys.argv[1]], check=True)
print(warm._template._process.pid, flush=True)
time.sleep(600)
"""


@pytest.mark.slow
def test_the_template_ends_with_who_has_started_it(tmp_path: Path) -> None:
    script = tmp_path / "nothing.py"
    script.write_text("")
    with subprocess.Popen([sys.executable, "-c", KILLED, str(script)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        template = pidfd_open(int(process.stdout.readline()))
        process.kill()
    assert has_ended(template)


@pytest.mark.live
def test_the_template_of_a_job_ends_with_its_agent(tmp_path: Path) -> None:
    env = {"GATE": str(tmp_path / "gate"), "CRAWL_AT": "1"}
    with LiveJob(tmp_path, SMALL, workers=1, options=["--coordinators", "1"], env=env) as job:
        job.wait_members(1)
        assert job.process is not None
        names = {child.pid: child.cmdline() for child in psutil.Process(job.process.pid).children()}
        (template,) = (pidfd_open(pid) for pid, words in names.items() if warm.NAME in words)
        job.process.kill()
        assert has_ended(template)


def has_ended(handle: int) -> bool:
    try:
        return bool(select.select([handle], [], [], 10.0)[0])
    finally:
        os.close(handle)
