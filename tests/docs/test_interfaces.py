"""The manual's examples use commands, options and functions that exist.

These tests start no job, so they also cover the examples that need a cluster, a bucket or a GPU.
"""

import ast
import inspect
import json
import pkgutil
import re
import shlex
import tomllib
from itertools import takewhile

import click
import pytest
import yaml

import orch_core
from orch_core.cli.main import orch
from tests.support.manual import BLOCKS, Block

TAKE_A_SCRIPT = ("run", "torchrun", "check", "coordinator")  # the options after the script belong to the script
PARSERS = {"toml": tomllib.loads, "json": json.loads, "yaml": yaml.safe_load}


def orch_arguments(block: Block) -> list[list[str]]:
    """Return the arguments of each call of `orch` in a block, including calls in unit files and crontabs."""
    if block.commands:
        lines = [re.sub(r" # .*", "", line) for line in block.commands]
        calls = re.findall(r"(?:^|[ /])orch ([a-z-].*)", "\n".join(lines), re.MULTILINE)
    else:
        calls = re.findall(r"(?:^|bin/|: )orch ([a-z-].*)", block.text.replace("\\\n", ""), re.MULTILINE)
    return [[*takewhile(lambda word: not re.match("[|&>]", word), shlex.split(call, comments=True))] for call in calls]


def check_command(arguments: list[str], command: click.Command = orch) -> None:
    """Raise UsageError for an unknown command or option, or a missing value. Nothing is executed."""
    context = click.Context(command, **command.context_settings)
    context.ignore_unknown_options = False
    context.allow_interspersed_args &= command.name not in TAKE_A_SCRIPT
    _, rest, _ = command.make_parser(context).parse_args(list(arguments))
    if isinstance(command, click.Group) and rest:
        _, subcommand, rest = command.resolve_command(context, rest)
        assert subcommand is not None
        check_command(rest, subcommand)


def check_python(source: str) -> None:
    """Compile a fragment, resolve the names that it takes from orch, and bind its calls to their signatures."""
    compile(source, "example", "exec")
    nodes = list(ast.walk(ast.parse(source)))
    known = {"orch": orch_core, "run": orch_core.Run}
    for node in nodes:
        match node:
            case ast.ImportFrom(module=str(module)) if is_part_of_orch(module):
                known |= {one.asname or one.name: pkgutil.resolve_name(f"{module}.{one.name}") for one in node.names}
    for node in nodes:
        match node:
            case ast.Attribute(value=ast.Name(id=name)) if name in known:
                getattr(known[name], node.attr)
            case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr=method)) if name in known:
                bind(getattr(known[name], method), node, has_self=name == "run")
            case ast.Call(func=ast.Name(id=name)) if name in known:
                bind(known[name], node, has_self=False)


def is_part_of_orch(module: str) -> bool:
    """Return whether a module belongs to orch, and not to a library or to a plugin that the reader writes."""
    return module.startswith("orch_") and not module.startswith(("orch_mine", "orch_sync_largest"))


def bind(function: object, call: ast.Call, *, has_self: bool) -> None:
    assert callable(function), ast.unparse(call)
    if isinstance(function, type) and issubclass(function, Exception):  # built-in constructors have no signature
        return
    positional = [None] * (has_self + len(call.args))
    inspect.signature(function).bind(*positional, **{one.arg: None for one in call.keywords if one.arg})


@pytest.mark.parametrize(
    "block", [one for one in BLOCKS if one.language not in ("python", "mermaid") and orch_arguments(one)], ids=str
)
def test_every_command_and_option_exists(block: Block) -> None:
    for arguments in orch_arguments(block):
        check_command(arguments)


PYTHON = [
    pytest.param(one, marks=[pytest.mark.slow] if "orch_dashboard_panel" in one.text else [])  # it imports Panel
    for one in BLOCKS
    if one.language == "python"
]


@pytest.mark.parametrize("block", PYTHON, ids=str)
def test_every_python_example_fits_the_api(block: Block) -> None:
    check_python(block.text)


@pytest.mark.parametrize("block", [one for one in BLOCKS if one.language in PARSERS], ids=str)
def test_every_data_file_parses(block: Block) -> None:
    assert PARSERS[block.language](block.text)


@pytest.mark.parametrize(
    "line", ["train", "checkpoint list-all", "run --on slurm --wrokers 2 train.py", "replay 3 --gdb", "attach --job"]
)
def test_a_wrong_command_is_detected(line: str) -> None:
    with pytest.raises(click.UsageError):
        check_command(line.split())


@pytest.mark.parametrize(
    "source",
    ["run.loader(data, size=3)", "run.save('a')", "run.rank", "orch.init(3, 4)", "from orch_core import start"],
)
def test_a_wrong_use_of_the_api_is_detected(source: str) -> None:
    with pytest.raises((TypeError, AttributeError)):
        check_python(source)
