"""The world size that a script for several devices sees, while its framework runs as a single process.

Scripts derive batch sizes, schedules and learning rates from it. If they also chose their data by it, each worker would
hold only one rank's rows, although it must be able to compute any rank's batch. So a call of a library's function
that splits data gets a world of one, and any other computation with the rank is refused.
"""

import ast
import functools
import inspect
import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

from orch_adapters.job_setup.decisions import is_from_earlier_release
from orch_adapters.main_worker import sites
from orch_adapters.script_variables import is_own_module
from orch_adapters.variable_liveness import parsed
from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.training import adapter_session

SPLITTERS = ("DistributedSampler", "split_dataset_by_node", "shard")  # see the runtime's `split_by_rank`
RANKS = ("global_rank", "process_index", "node_rank", "local_rank", "local_process_index", "RANK", "LOCAL_RANK")
DATA = ("Dataset", "dataset", "DataLoader", "Sampler")
HARMLESS = re.compile(
    r"seed|device|^log|print|tqdm|info|warn|debug|save|write|dump|handler|^(to|cuda|from_pretrained)$", re.IGNORECASE
)  # in the name of a call or of a variable


def show_world_size(owner: type, name: str, size_of: Callable[[Any], int] = lambda _: _ranks()) -> None:
    """Make the property `name` return `size_of(instance)` to the script's own code, if that is more than 1.

    By default that is the number of processes that ``--per-worker-batches`` stands for.
    """
    plain = inspect.getattr_static(owner, name)
    getter = plain.fget

    def read(instance: Any) -> Any:
        if (size := size_of(instance)) > 1 and not is_from_earlier_release():
            if torch.compiler.is_compiling():
                return size
            if is_own_module((frame := sys._getframe(1)).f_globals.get("__name__", "")):
                return world_size_for(frame, size)
        return getter(instance)

    setattr(owner, name, property(read, plain.fset))


def world_size_for(frame: FrameType, size: int) -> int:
    """Return the world size for the script's code in `frame`. Raises NeedsTorchrun if that may split data itself."""
    if any(frame.f_lineno in lines for lines in _uses(frame.f_code.co_filename)[0]):
        return 1
    if not (place := _computation_with_rank(frame.f_code.co_filename, len(sys.modules))):
        return size
    if adapter_session().has_ended:
        return 1  # so the main worker takes all data, and no training is thrown away
    raise NeedsTorchrun(
        f"the script reads the world size, and computes with the rank in {place}, so it may choose its data by rank, "
        "while each of orch's workers needs all data: leave the splitting out",
        size,
    )


@functools.cache
def _computation_with_rank(path: str, modules: int) -> str:
    """Return such a place in `path` or in the script's files about data, or "". `modules` invalidates the cache."""
    files = (path, *(file for file in sites.own_files() if sites.mentions(file, RANKS) and sites.mentions(file, DATA)))
    return next((f"{file}:{line}" for file in files for line in _uses(file)[1]), "")


def _ranks() -> int:
    return adapter_session().spec.per_worker_batches


@functools.cache
def _uses(path: str) -> tuple[list[range], list[int]]:
    """Return the lines of a file that must see a world of one, and those on which it computes with a rank."""
    tree = parsed(path) or ast.Pass()
    alone: list[range] = []
    computing: list[int] = []
    copies = [node for node in ast.walk(tree) if isinstance(node, ast.Assign) and _is_rank(node.value)]
    aliases = {sites.name_of(target) for node in copies for target in node.targets} - {""}

    def is_rank(node: ast.AST) -> bool:
        return _is_rank(node) or (isinstance(node, ast.Name | ast.Attribute) and sites.name_of(node) in aliases)

    def visit(node: ast.AST) -> None:
        children = [*ast.iter_child_nodes(node)]
        match node:
            case ast.Call(function) if sites.name_of(function) in SPLITTERS and _reads_size(node):
                alone.append(sites.lines_of(node))
                return
            case ast.If(test, body) if _reads_size(test) and sites.names_in(body) & {"dist", "distributed"}:
                alone.append(sites.lines_of(test))  # there is no process group
            case ast.Call(name) | ast.Assign([name]) if HARMLESS.search(sites.name_of(name)):
                children = children if isinstance(node, ast.Assign) and _reads_size(node) else []
            case ast.If() | ast.IfExp() | ast.UnaryOp() | ast.BoolOp() | ast.Compare() if not _is_modulo(node):
                children = [child for child in children if not is_rank(child)]
            case ast.Assign(_, value) if is_rank(value):
                return
            case ast.expr() if is_rank(node) and not isinstance(getattr(node, "ctx", None), ast.Store):
                computing.append(node.lineno)
        for child in children:
            visit(child)

    visit(tree)
    return alone, computing


def _is_rank(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(name)) | ast.Call(_, [ast.Constant(name), *_]):
            return name in RANKS
        case ast.Call(ast.Name("int"), [inner]):
            return _is_rank(inner)
    return False


def _is_modulo(node: ast.AST) -> bool:
    """Return whether `node` compares a rank with something that is computed, as in ``index % size == rank``."""
    sides = [node.left, *node.comparators] if isinstance(node, ast.Compare) else []
    return any(isinstance(side, ast.BinOp | ast.Subscript | ast.Call) and not _is_rank(side) for side in sides)


def _reads_size(node: ast.AST) -> bool:
    return any(getattr(inner, "attr", "") in ("world_size", "num_processes") for inner in ast.walk(node))
