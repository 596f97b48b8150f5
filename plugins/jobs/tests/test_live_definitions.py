"""The script for a function computes what the live function does, or `launch` refuses the function."""

import __future__

import importlib
import os
import subprocess
import sys

import pytest
import torch

import orch_jobs
from orch_core.contracts.errors import ConfigurationError
from orch_jobs.functions import script_writer
from orch_jobs.functions.script_writer import written_script

pytestmark = pytest.mark.slow

#: For each case, the cells that define `f`, and the value of ``f()``.
CASES = {
    "an edited cell": (["def f(): return 'old'", "def f(): return 'new'"], "new"),
    "a later definition that is not the live one": (
        ["def g(): return 'live'", "kept = g", "def g(): return 'later'", "g = kept\ndef f(): return g()"],
        "live",
    ),
    "a definition in a branch": (["if True:\n    def f(): return '''a\nb'''\nelse:\n    def f(): return 2"], "a\nb"),
    "a default from a changed variable": (["n = 1\ndef f(a=n, *, b=[n]): return a, b, n", "n = 2"], (1, [1], 2)),
    "a decorator with a changed argument": (
        [
            "import functools\ndef times(n):\n"
            "    return lambda g: functools.wraps(g)(lambda: n * g())\nk = 2\n@times(k)\ndef f(): return 5",
            "k = 3",
        ],
        10,
    ),
    "decorators of libraries": (
        [
            "import contextlib, functools, torch\n@functools.cache\ndef fib(n): return n if n < 2 else fib(n - 1) + "
            "fib(n - 2)\n@contextlib.contextmanager\ndef given(): yield fib(10)\n@torch.no_grad()\ndef f():\n"
            "    with given() as n: return n, torch.is_grad_enabled()"
        ],
        (55, False),
    ),
    "attributes that were set later": (
        [
            "class A:\n    size = 1\n    def get(self): return 0\ndef f(): return A.size, A().get(), f.note",
            "A.size, f.note = 2, 'n'\nA.get = lambda self: self.size + 1",
        ],
        (2, 3, "n"),
    ),
    "an instance of an earlier class": (
        [
            "class A:\n    def get(self): return 'old'\nold = A()",
            "class A:\n    def get(self): return 'new'\ndef f(): return old.get(), A().get()",
        ],
        ("old", "new"),
    ),
    "closures that share a variable": (
        [
            "def make():\n    n = 5\n    def add():\n        nonlocal n\n        n += 1\n    return add, lambda: n\n"
            "add, get = make()\nadd()\ndef f():\n    add()\n    return get()"
        ],
        7,
    ),
    "a global that a function sets": (
        ["n = 1\ndef add():\n    global n\n    n += 1\ndef f():\n    add()\n    return n"],
        2,
    ),
    "lambdas on one line": (
        ["a, b = (lambda: 1), (lambda: 2); c = lambda: 3", "f = lambda: (b(), c(), a())"],
        (2, 3, 1),
    ),
    "a partial": (["import functools\ndef g(a, b): return a - b\nf = functools.partial(g, b=3, a=10)"], 7),
    "a bound method": (
        [
            "class A:\n    def get(self): return 1\nclass B(A):\n    def get(self): return super().get() + 1",
            "f = B().get",
        ],
        2,
    ),
    "kinds of classes": (
        [
            "import dataclasses, enum, functools, typing\nclass E(enum.Enum):\n    A = 1\n"
            "class T(typing.NamedTuple):\n    x: int = 4\n@dataclasses.dataclass(frozen=True)\nclass C:\n"
            "    e: E = E.A\n    sizes: list = dataclasses.field(default_factory=lambda: [3])\n"
            "    @functools.cached_property\n    def first(self): return self.sizes[0]\n"
            "def f(): return repr(C()), C().first, T().x"
        ],
        ("C(e=<E.A: 1>, sizes=[3])", 3, 4),
    ),
    "an autograd function": (
        [
            "import torch\nclass Twice(torch.autograd.Function):\n"
            "    @staticmethod\n    def forward(ctx, x): return +x\n"
            "    @staticmethod\n    def backward(ctx, g): return 2 * g\ndef f():\n"
            "    Twice.apply(x := torch.ones((), requires_grad=True)).backward()\n    return x.grad.item()"
        ],
        2.0,
    ),
    "tensors that share memory": (
        ["import torch\na = torch.zeros(2)\nb = a[1:]\ndef f():\n    a.add_(1)\n    return b.item()"],
        1.0,
    ),
    "functions of the global generators": (
        [
            "import random, numpy\nfrom random import choice, random as uniform\nfrom numpy.random import rand\n"
            "def draw():\n    random.seed(1), numpy.random.seed(1)\n"
            "    return choice(range(10**9)), uniform(), rand()\n"
            "def f(): return [a == b for a, b in zip(draw(), draw())]"
        ],
        [True, True, True],
    ),
    "a submodule": (["import wsgiref.util\ndef f(): return wsgiref.util.guess_scheme({})"], "http"),
}


def output_of(function, project):
    """Run the script for a function under plain Python, and return what it prints."""
    with written_script(function, (), project / ".orch/job", sends_folder=False) as (script, _):
        done = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("case", CASES)
def test_the_script_computes_what_the_live_function_does(case, cell, project):
    cells, value = CASES[case]
    for text in cells:
        cell(text)
    names = cell("def show(): print(repr(f()))")
    assert output_of(names["show"], project) == repr(value) == repr(names["f"]())


def test_annotations_stay_lazy(cell, project):
    names = cell(
        "def f():\n    def g(a: Undefined): pass\n    print(g.__annotations__)", __future__.annotations.compiler_flag
    )
    assert output_of(names["f"], project) == "{'a': 'Undefined'}"


def test_a_function_and_a_class_may_be_annotated_with_names_that_do_not_exist(cell, project):
    names = cell("class Settings:\n    rate: Undefined = 2\ndef f(a: Undefined = 1):\n    print(a + Settings.rate)")
    assert output_of(names["f"], project) == "3"


def test_settings_of_torch_and_the_arguments_reach_the_script(cell, project, monkeypatch):
    names = cell("import sys, torch\ndef f(): print(torch.ones(1).dtype, torch.backends.cudnn.benchmark, sys.argv[1:])")
    monkeypatch.setattr(sys, "argv", ["sweep.py", "--lr=1"])
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    torch.set_default_dtype(torch.float64)
    try:
        assert output_of(names["f"], project) == "torch.float64 True ['--lr=1']"
    finally:
        torch.set_default_dtype(torch.float32)


def test_large_values_stay_out_of_the_script(cell, project, monkeypatch):
    monkeypatch.setattr(script_writer, "INLINE_BYTES", 100_000)
    assert output_of(cell("data = bytes(200_000)\ndef f(): print(len(data))")["f"], project) == "200000"
    [script] = project.glob(".orch/job/*/*.py")
    assert script.stat().st_size < 10_000


SETTINGS = """
import dataclasses, enum
import helper_of_test

LR = 0.1
SIZES = {"hidden": 8}
CACHE, COUNTS = {}, {"calls": 0}

class Kind(enum.Enum):
    A = 1

@dataclasses.dataclass
class Config:
    depth: int = 2

def show(epochs=3):
    CACHE[1], COUNTS["calls"] = 1, 1
    print(LR, helper_of_test.width(), epochs)

config = Config()

def depth():
    return config.depth

def make(n):
    return lambda: print(n * LR)
"""


@pytest.fixture
def settings(project):
    (project / "helper_of_test.py").write_text("def width():\n    return 16\n")
    (project / "settings_of_test.py").write_text(SETTINGS)
    return importlib.import_module("settings_of_test")


def test_functions_and_closures_of_a_module_run_although_it_has_changed_its_own_state(settings, project):
    settings.show()
    assert output_of(settings.show, project) == "0.1 16 3"
    assert output_of(settings.make(20), project) == "2.0"


def test_a_cell_and_a_module_keep_sharing_an_object(settings, cell, project):
    cell("from settings_of_test import config, depth\nconfig.depth = 5")
    assert output_of(cell("def f():\n    config.depth += 1\n    print(depth())")["f"], project) == "6"


@pytest.mark.parametrize(
    ("file", "old", "new", "name"),
    [
        ("helper_of_test.py", "16", "128", "helper_of_test.width"),
        ("settings_of_test.py", "LR = 0.1", "LR = 0.25", "settings_of_test.LR"),
        ("settings_of_test.py", "epochs=3", "epochs=30", "settings_of_test.show"),
        ("settings_of_test.py", "int = 2", "int = 20", "settings_of_test.Config.depth"),
    ],
)
def test_a_module_that_was_edited_after_its_import_is_refused_until_it_is_reloaded(
    file, old, new, name, settings, project
):
    (project / file).write_text((project / file).read_text().replace(old, new))
    with pytest.raises(ConfigurationError, match=f"{name} in this process differs"):
        orch_jobs.launch(settings.show)
    importlib.reload(sys.modules[file.removesuffix(".py")])
    assert output_of(settings.show, project)


@pytest.mark.parametrize("change", ["settings_of_test.LR = 0.5", "settings_of_test.SIZES['hidden'] = 9"])
def test_a_constant_that_a_cell_has_changed_is_refused(change, settings, cell):
    names = cell(f"import settings_of_test\n{change}\ndef f():\n    from settings_of_test import show")
    with pytest.raises(ConfigurationError, match=r"settings_of_test\.(LR|SIZES) in this process differs"):
        orch_jobs.launch(names["f"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("import threading\nlock = threading.Lock()\nn = [1]\ndef f(): return lock, n", "the variable lock cannot"),
        ("def f(numbers=(n for n in [1])): pass", "a default or a closure cannot be sent"),
        ("import orch_core\nrun = object.__new__(orch_core.Run)\ndef f(): run.step", r"variable run .* orch\.init"),
        ("exec('def f(): pass')", "the source of f .* is missing"),
        ("def f(): pass\nf.__code__ = f.__code__.replace(co_consts=(1,))", "the source of f .* has changed"),
        ("def f(): return globals().get('lr', 1)", "f uses globals"),
        ("def f(): return open(__file__)", "f uses __file__"),
    ],
)
def test_what_the_workers_cannot_reproduce_is_refused_and_leaves_no_file(text, message, cell, project):
    with pytest.raises(ConfigurationError, match=message):
        orch_jobs.launch(cell(text)["f"])
    assert os.listdir(project / ".orch") == []


@pytest.mark.parametrize(("owner", "name"), [(torch.nn.Linear, "forward"), (torch.nn.functional, "gelu")])
def test_a_patched_library_is_refused(owner, name, cell, monkeypatch):
    names = cell("def mine(*args): pass\ndef f(): pass")
    monkeypatch.setattr(owner, name, names["mine"])
    with pytest.raises(ConfigurationError, match=rf"has replaced or added torch\.nn\..*{name}"):
        orch_jobs.launch(names["f"])
