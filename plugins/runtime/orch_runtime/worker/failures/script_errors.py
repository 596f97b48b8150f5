"""Failure reports for a script's exceptions, with hints on how to fix common PyTorch errors under orch."""

import dis
import linecache
import logging
import os
import re
import shlex
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.errors import BadStep, ConfigurationError, NeedsTorchrun, StrategyError
from orch_core.contracts.ids import GlobalStep, Shard, process_name
from orch_core.filesystem import write_atomically
from orch_runtime.local import local_ranks
from orch_runtime.local.known_secrets import redact
from orch_runtime.local.own_code import is_orch_file, is_orch_module
from orch_runtime.worker.data.loader_process import IN_LOADER_PROCESS
from orch_runtime.worker.failures import refusals
from orch_runtime.worker.process.settings import WorkerSettings

_INSTEAD = {  # variables that torchrun sets, and what to use instead
    "RANK": "run.is_main says which worker writes and prints",
    "LOCAL_RANK": "run.device is the device of this worker, and run.is_main says which one writes and prints",
    "WORLD_SIZE": "run.loader() takes the batch size of the whole job, whatever the number of workers",
    "LOCAL_WORLD_SIZE": "run.loader() takes the batch size of the whole job, whatever the number of workers",
}
_TORCHRUN_VARIABLES = re.compile(r"(LOCAL_|GROUP_|ROLE_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|TORCHELASTIC_\w+")
_WANTS_GROUP = re.compile(r"process group has not been initialized|init_process_group|only works in distributed")
_SHAPE_ERRORS = re.compile(r"Expected hidden|is invalid for input of size|must match the size of tensor")
# A folder called orch, such as a clone of the repository, is imported as an empty package.
_WRONG_PACKAGE = re.compile(r"No module named 'orch'|module 'orch' has no attribute 'init'")
_ASSIGNS_PREPARED = re.compile(r"[\w.,() ]+=\s*(\w+\.)*run\.prepare\(")
WITHOUT_TRACEBACK = ("configuration", "drift", "guard")  # the kinds of failure that orch itself has found
_RUNPY = ("<frozen runpy>", "<frozen importlib._bootstrap>", "<frozen importlib._bootstrap_external>")

logger = logging.getLogger(__name__)


class ScriptPosition(NamedTuple):
    """The point that the script has reached in its loops."""

    step: GlobalStep | None = None  # None between two batches
    shard: Shard | None = None  # None outside a pass
    samples: tuple[int, ...] = ()
    shards: int = 1
    had_no_gradient: bool = False  # in any pass so far, as when the batch itself is used as data
    ran_no_pass: bool = False  # in the step whose post-backward code is running
    has_skipped_loops: bool = False  # the worker continues a job, and has had no batch to train on so far
    has_outdated_carry: bool = False  # the values of `run.carry` may have been computed for another batch size


def add_hints(error: BaseException, where: ScriptPosition) -> None:
    """Add notes to an exception whose likely cause is the way in which orch runs the script."""
    for hint in _hints(error, where):
        if hint not in getattr(error, "__notes__", ()):
            error.add_note(hint)


def _hints(error: BaseException, where: ScriptPosition) -> Iterator[str]:
    text = str(error)
    if isinstance(error, ImportError | AttributeError) and _WRONG_PACKAGE.match(text):
        yield "orch: orch's Python package is called orch_core: write `import orch_core as orch`"
    if isinstance(error, TypeError | AttributeError) and "NoneType" in text:
        yield from _hints_for_none(error)
    if isinstance(error, ValueError) and "more than 1 value per channel" in text:
        yield (
            f"orch: BatchNorm sees one shard at a time (the batch is cut into {where.shards} shards), and this one has "
            f"a single sample: use a larger batch_size, fewer --shards, or another normalization"
        )
    if isinstance(error, RuntimeError) and "backward through the graph a second time" in text:
        yield (
            "orch: in a loop over run.loader() each batch has a loss.backward() of its own: to accumulate gradients, "
            "call it in every iteration, and optimizer.step() in every n-th one"
        )
    is_shape_error = isinstance(error, RuntimeError) and _SHAPE_ERRORS.search(text)
    if is_shape_error and where.has_outdated_carry:
        yield (
            "orch: the values of run.carry() were saved in the middle of this epoch, with the earlier batch size: "
            "finish the epoch with that batch size, and change it afterwards"
        )
    elif is_shape_error and where.shards > 1:
        yield (
            f"orch: a pass sees one of {where.shards} parts of the batch, so take sizes from the "
            f"samples, as in x.size(0), and not from the batch size. Give a hidden state that passes from batch to "
            f"batch to run.carry()"
        )
    if "invalid device ordinal" in text:
        yield (
            "orch: a worker sees only its own GPU: choose the device by run.device, LOCAL_RANK, accelerator.device or "
            "local_process_index, and not by RANK or process_index"
        )
    if "overlapping devices" in text:
        yield (
            "orch: every process of a worker calls its own GPU cuda:0, which PyTorch's symmetric memory refuses: turn "
            "off asynchronous tensor parallelism, or run the script under `orch torchrun`"
        )
    if _wants_process_group(error):
        yield (
            "orch: `orch run` provides no process group: docs/guide/from-ddp.md shows how to port a script that "
            "needs one. For FSDP, call run.mesh() first: see docs/reference/sharded-models.md"
        )
    if instead := _INSTEAD.get(_missing_variable(error)):
        yield f"orch: there is no {_missing_variable(error)} here: {instead}"
    if isinstance(error, ValueError | TypeError | AttributeError) and where.had_no_gradient:
        yield (
            "orch: no backward ran in this batch: write `for x, y in run.loader(...):` in place of a DataLoader's; "
            "run.batches() gives batches, and each is a loop of its own: `for x, y in batch:`"
        )
    if isinstance(error, NameError) and where.ran_no_pass:
        yield (
            f"orch: this worker had no shard of step {where.step}, so the inner loop's body did not run here: "
            f"set the name before the loop, or use batch.means after it"
        )
    if isinstance(error, NameError) and where.has_skipped_loops and _is_assigned_somewhere(error):
        yield (
            "orch: this worker continues the job after a loop's last iteration, so the loop's body has not set the "
            "name here: use run.means or run.step in its place, or give it a value before the loop"
        )


def _is_assigned_somewhere(error: NameError) -> bool:
    """Return whether the running code has an assignment to the undefined name, which is therefore no typing error."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__) if not _ours(frame.f_code.co_filename))
    instructions = (instruction for frame in frames for instruction in dis.get_instructions(frame.f_code))
    return isinstance(error, UnboundLocalError) or any(
        instruction.opname.startswith("STORE_") and instruction.argval == error.name for instruction in instructions
    )


def _hints_for_none(error: BaseException) -> Iterator[str]:
    """Yield a hint if a script that has failed on a None has assigned the result of ``run.prepare``."""
    files = {frame.filename for frame in traceback.extract_tb(error.__traceback__) if not _ours(frame.filename)}
    lines = (line for file in files if "site-packages" not in file for line in linecache.getlines(file))
    if refusals.calls_init() and any(map(_ASSIGNS_PREPARED.match, lines)):
        yield (
            "orch: run.prepare() returns None, because orch wraps nothing: write `run.prepare(model, optimizer)` "
            "without an assignment, and keep using your own objects"
        )


def report(error: BaseException, where: ScriptPosition, setting: WorkerSettings, at: float) -> Failure:
    """Build the failure report for an exception, to be sent to the leader and written to a file.

    The report has no secrets.
    """
    message = _sentence(error)
    if isinstance(error, BadStep):  # no line of the script is to blame
        step = GlobalStep(error.step)
        shard = None if error.shard is None else Shard(error.shard)
        return Failure(setting.worker, "guard", message, "", step, shard, error.samples, at=at, remedy=error.remedy)
    if (is_distributed := _is_for_torchrun(error)) or refusals.is_refusal(error):
        way_out = refusals.way_out(error, setting.spec, is_distributed=is_distributed)
        message = f"{message.removesuffix('.')}. {way_out}" if way_out else message
    return Failure(
        worker=setting.worker,
        kind=_kind(error),
        message=redact(message),
        traceback=redact(_script_line(error) if _kind(error) in WITHOUT_TRACEBACK else user_traceback(error)),
        step=where.step,
        shard=where.shard,
        samples=where.samples,
        exception=type(error).__name__,
        script_exit_code=error.code & 0xFF if isinstance(error, SystemExit) and isinstance(error.code, int) else None,
        exit_code=2 if isinstance(error, ConfigurationError) else 1,
        at=at,
        local_rank=ranks.rank if (ranks := local_ranks.current()).size > 1 else None,
    )


def for_plain_python(error: BadStep) -> str:
    """Return the message for a training step that has failed a check, for example because it produced NaN.

    The message is for a script that was started without `orch run`. So it suggests environment variables instead of
    command-line options.
    """
    options = zip(error.remedy[::2], error.remedy[1::2], strict=False)
    variables = " ".join(f"ORCH_{flag[2:].replace('-', '_').upper()}={shlex.quote(value)}" for flag, value in options)
    return f"orch: {error}" + (f"\norch: to get past it, run the script with {variables}" if variables else "")


def write_failure(folder: Path, failure: Failure) -> None:
    """Write the report to ``failures/<process>.json`` in the job folder, unless that file already exists.

    An error, such as a full disk, is only logged, because the worker must still exit with its own message.
    """
    path = folder / "failures" / f"{process_name(failure.worker, local_ranks.current().rank)}.json"
    try:
        path.parent.mkdir(exist_ok=True)
        if not path.exists():
            write_atomically(path, codec.encode(failure))
    except OSError as error:
        logger.warning("event=failure-not-recorded why=%r", str(error))


def user_traceback(error: BaseException) -> str:
    """Format an exception as Python does, including its notes but without orch's own frames."""
    formatted = traceback.TracebackException.from_exception(error)
    _trim(formatted)
    return "".join(formatted.format()).rstrip()


def shown(failure: Failure) -> str:
    """Return the text that a worker prints for a failure."""
    if failure.kind in WITHOUT_TRACEBACK:
        return f"orch: {failure.message}" + (f"\n{failure.traceback}" if failure.traceback else "")
    return failure.traceback or failure.message


def _script_line(error: BaseException) -> str:
    """Format only the script's line that raised the error: a configuration error needs no full traceback.

    For an error in a loader's process, that line is only the loop's, so the traceback from that process is added.
    """
    frames = [
        f for f in traceback.extract_tb(error.__traceback__) if not _ours(f.filename) and f.filename.endswith(".py")
    ]
    user_frames = [frame for frame in frames if "site-packages" not in frame.filename] or frames
    if not user_frames:
        return ""
    last = user_frames[-1]
    in_loader = [note for note in getattr(error, "__notes__", ()) if note.startswith(IN_LOADER_PROCESS)]
    return "\n".join([f'  File "{last.filename}", line {last.lineno}, in {last.name}\n    {last.line}', *in_loader])


def _trim(formatted: traceback.TracebackException) -> None:
    kept = [frame for frame in formatted.stack if not _ours(frame.filename)]
    if kept:
        formatted.stack = traceback.StackSummary.from_list(kept)
    for other in (formatted.__cause__, formatted.__context__):
        if other is not None:
            _trim(other)


def _ours(filename: str) -> bool:
    return is_orch_file(filename) or filename in _RUNPY or "/pluggy/" in filename  # which calls orch_make_loader


def _kind(error: BaseException) -> str:
    match error:
        case ConfigurationError():
            return "configuration"
        case StrategyError():
            return "strategy"
        case SystemExit():
            return "exit"
    return "drift" if type(error).__name__ == "StatesDiffer" else "script"


def _sentence(error: BaseException) -> str:
    if isinstance(error, SystemExit):
        return f"the script ended itself: sys.exit({error.code!r})"
    text = redact(str(error)).strip().splitlines()  # a secret may have several lines
    if is_orch_module(type(error).__module__):
        return text[0] if text else type(error).__name__
    return f"{type(error).__name__}: {text[0]}" if text else type(error).__name__


def _is_for_torchrun(error: BaseException) -> bool:
    if isinstance(error, NeedsTorchrun):
        return error.is_distributed
    return _wants_process_group(error) or bool(_missing_variable(error))


def _wants_process_group(error: BaseException) -> bool:
    names = {frame.f_code.co_qualname for frame, _ in traceback.walk_tb(error.__traceback__)}
    is_of_mesh = "LocalMesh.device_mesh" in names
    return not is_of_mesh and ("init_process_group" in names or bool(_WANTS_GROUP.search(str(error))))


def _missing_variable(error: BaseException) -> str:
    """Return the name of the unset torchrun environment variable, such as WORLD_SIZE, that has caused `error`.

    The result is "" if the error has another cause. A KeyError from `os.environ[NAME]` contains the name. A TypeError
    from `int(os.getenv(NAME))` does not, so the source line that raised it is searched.
    """
    if isinstance(error, KeyError) and error.args and _TORCHRUN_VARIABLES.fullmatch(str(error.args[0])):
        return str(error.args[0])
    if isinstance(error, TypeError | AssertionError) and (frames := traceback.extract_tb(error.__traceback__)):
        names = re.findall(r"""["'](\w+)["']""", frames[-1].line or "")
        return next((name for name in names if _TORCHRUN_VARIABLES.fullmatch(name) and name not in os.environ), "")
    return ""
