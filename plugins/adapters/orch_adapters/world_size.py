"""Patches that show a multi-GPU script the world size that it expects, although its framework runs as one process.

Scripts derive batch sizes, schedules and learning rates from the world size. But they must not use it to split their
data, because every worker must be able to compute any rank's batch.

So when the script passes the world size to a library's data splitter, such as `DistributedSampler`, it gets 1. Any
other computation with the rank is refused, because it might split data. Splitters are recognized only by their names in
the source. `check_splits` therefore verifies before the next step that the library's splitter was really called.
"""

import ast
import functools
import inspect
import re
import sys
from collections.abc import Callable
from itertools import islice
from types import FrameType
from typing import Any

import torch

from orch_adapters.job_setup.decisions import is_from_earlier_release
from orch_adapters.process_count import of_command
from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import is_own_module, mentions, name_of, names_in, own_files, parsed
from orch_runtime.api.training import adapter_session, splits_made

PATCH = Patch(
    "accelerate.{Accelerator,PartialState,state.AcceleratorState}.num_processes",
    "transformers.TrainingArguments.world_size",
    "lightning.pytorch.Trainer.{world_size,num_nodes,num_devices}",
    reason="Shows a script for several devices the number of processes that the job stands for.",
    off="--no-integrations",
)
SPLITTERS = ("DistributedSampler", "split_dataset_by_node", "shard")  # see the runtime's `split_by_rank`
RANKS = ("global_rank", "process_index", "node_rank", "local_rank", "local_process_index", "RANK", "LOCAL_RANK")
DATA = ("Dataset", "dataset", "DataLoader", "Sampler")
HARMLESS = re.compile(
    r"seed|device|^log|print|tqdm|info|warn|debug|save|write|dump|handler|^(to|cuda|from_pretrained)$", re.IGNORECASE
)  # in the name of a call or of a variable

Position = tuple[int | None, int | None]  # a line and a column

_expected_splits: dict[str, tuple[int, int]] = {}  # by place: the earlier splits, and the real world size


def show_world_size(owner: type, name: str, size_of: Callable[[Any], int] = lambda _: _ranks()) -> None:
    """Patch the world size property `name` of the framework class `owner` to report the number of emulated ranks.

    `size_of` is a function that returns this number for an instance of `owner`. By default, the number comes from
    ``--per-worker-batches``. Only the script's own code sees it, and only if it is more than 1. All other reads get the
    property's original value.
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

    PATCH.set(owner, name, property(read, plain.fset))


def world_size_for(frame: FrameType, size: int) -> int:
    """Return the value that the script should get when its code in `frame` reads the world size.

    This is normally `size`, the number of torchrun ranks that the job emulates. It is 1 where the value goes to a call
    such as `DistributedSampler`, or decides whether to run code that needs a process group.

    Raises NeedsTorchrun if the script appears to split its data by rank with code of its own. That cannot work, because
    every orch worker needs access to all data.
    """
    _, line, _, column = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
    place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
    match _uses(frame.f_code.co_filename)[0].get((line, column)):
        case ast.Call():
            _expected_splits.setdefault(place, (splits_made(), size))
            return 1
        case ast.If():
            adapter_session().warn(
                f"the test in {place} sees one process instead of {size}, because there is no process group for the "
                f"code that it guards: if that code does more than combine the ranks' values, use `orch torchrun`"
            )
            return 1
    if not (place := _computation_with_rank(frame.f_code.co_filename, len(sys.modules))):
        return size
    if adapter_session().has_ended:
        adapter_session().warn(f"after training the script sees one process instead of {size}, because of {place}")
        return 1  # so the main worker takes all data, and no training is thrown away
    raise NeedsTorchrun(
        f"the script reads the world size, and computes with the rank in {place}, so it may choose its data by rank, "
        "while each of orch's workers needs all data: leave the splitting out",
        size,
    )


def check_splits() -> None:
    """Raise NeedsTorchrun if the script may have split its data by rank with code of its own.

    Every orch worker needs access to all data. So where the script's source seems to pass the world size to a known
    library class, such as `DistributedSampler`, orch supplies a world size of 1. That is only a guess from the source
    text. This function checks afterwards that the library was really called.
    """
    while _expected_splits:
        place, (before, size) = _expected_splits.popitem()
        if splits_made() == before:
            raise NeedsTorchrun(
                f"the call in {place} gets the world size, and may choose data by rank, while each of orch's workers "
                "needs all data: leave the splitting out",
                size,
            )


@functools.cache
def _computation_with_rank(path: str, modules: int) -> str:
    """Return the "file:line" of code that computes with the rank and so might split data, or "" if there is none.

    The search covers the file `path`, and those of the script's files that mention both ranks and data loading.
    `modules` is the number of imported modules. It only serves to invalidate the cached result after an import.
    """
    files = (path, *(file for file in own_files() if mentions(file, RANKS) and mentions(file, DATA)))
    return next((f"{file}:{line}" for file in files for line in _uses(file)[1]), "")


def _ranks() -> int:
    return of_command(adapter_session())


@functools.cache
def _uses(path: str) -> tuple[dict[Position, ast.AST], list[int]]:
    """Find out how the source file `path` uses the world size and the rank, and return two results.

    The first describes the expressions that must see a world size of 1, such as arguments of `DistributedSampler`. It
    maps the source position at which each one ends to the enclosing call or `if` statement. The second lists the
    numbers of the lines that compute with a rank.
    """
    tree = parsed(path) or ast.Pass()
    alone: dict[Position, ast.AST] = {}
    computing: list[int] = []
    copies = [node for node in ast.walk(tree) if isinstance(node, ast.Assign) and _is_rank(node.value)]
    aliases = {name_of(target) for node in copies for target in node.targets} - {""}

    def is_rank(node: ast.AST) -> bool:
        return _is_rank(node) or (isinstance(node, ast.Name | ast.Attribute) and name_of(node) in aliases)

    def visit(node: ast.AST) -> None:
        children = [*ast.iter_child_nodes(node)]
        match node:
            case ast.Call(function) if name_of(function) in SPLITTERS and _reads_size(node):
                alone.update(dict.fromkeys(_attribute_ends(node), node))
                return
            case ast.If(test, body) if _reads_size(test) and names_in(body) & {"dist", "distributed"}:
                alone.update(dict.fromkeys(_attribute_ends(test), node))  # there is no process group
            case ast.Call(name) | ast.Assign([name]) if HARMLESS.search(name_of(name)):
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


def _attribute_ends(node: ast.AST) -> list[Position]:
    return [(child.end_lineno, child.end_col_offset) for child in ast.walk(node) if isinstance(child, ast.Attribute)]


def _is_rank(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(name)) | ast.Call(_, [ast.Constant(name), *_]):
            return name in RANKS
        case ast.Call(ast.Name("int"), [inner]):
            return _is_rank(inner)
    return False


def _is_modulo(node: ast.AST) -> bool:
    """Return whether the syntax `node` is a comparison with a computed operand, like ``index % size == rank``.

    Such a comparison may select data by rank, whereas a simple one like ``rank == 0`` is harmless.
    """
    sides = [node.left, *node.comparators] if isinstance(node, ast.Compare) else []
    return any(isinstance(side, ast.BinOp | ast.Subscript | ast.Call) and not _is_rank(side) for side in sides)


def _reads_size(node: ast.AST) -> bool:
    return any(getattr(inner, "attr", "") in ("world_size", "num_processes") for inner in ast.walk(node))
